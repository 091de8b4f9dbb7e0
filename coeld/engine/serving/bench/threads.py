"""Chooses the number of threads for `engine.threads = 0`, and the CPUs for any number.

Where the topology leaves a choice, each plan is timed in a worker process on that plan's CPUs. The
winner is remembered. A busy machine is not measured: it gets one thread per performance core until
a later start.
"""

import os
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from coeld.engine.model.worker_client import WorkerProcess
from coeld.engine.model.worker_messages import KernelSetup, TimeThreads
from coeld.engine.serving.bench.calibrate import machine_is_quiet, processor
from coeld.errors import CoeldError
from coeld.host.cpu.topology import ThreadPlan, plan_for, thread_plans
from coeld.host.small_files import ROOT, read_cached, write_cached

GAIN: Final = 1.05
"""More threads must bring this speedup, since they also take the CPUs from everything else."""
MEASURE_S: Final = 10.0
"""Timing one plan takes about a second, and is given up after this."""


def choose_threads(state_dir: Path, root: Path = ROOT, *, threads: int = 0) -> int:
    """Restrict the calling thread, and those that it starts later, to the best plan's CPUs. Returns
    the plan's number of threads, which is `threads` unless that is 0."""
    plans = [plan_for(threads, root)] if threads else thread_plans(root)
    plan = plans[0] if len(plans) == 1 else _best(plans, state_dir / "threads.json")
    if plan.cpus != os.sched_getaffinity(0):
        with suppress(OSError):  # a sandbox may forbid it
            os.sched_setaffinity(0, plan.cpus)
    return plan.threads


def _best(plans: Sequence[ThreadPlan], file: Path) -> ThreadPlan:
    depends_on = processor() | {"plans": [[plan.threads, sorted(plan.cpus)] for plan in plans]}
    known = read_cached(file, depends_on)
    for plan in plans:
        if plan.threads == known:
            return plan
    if not machine_is_quiet():
        return plans[0]
    try:
        best = fastest({plan: time_plan_us(plan) for plan in plans})
    except CoeldError:
        return plans[0]
    with suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_cached(file, depends_on, best.threads)
    return best


def fastest(times_us: dict[ThreadPlan, float]) -> ThreadPlan:
    """A later plan wins only if it is faster by GAIN."""
    best = next(iter(times_us))
    for plan, time_us in times_us.items():
        if time_us * GAIN < times_us[best]:
            best = plan
    return best


def time_plan_us(plan: ThreadPlan) -> float:
    """Return the geometric mean of decode and prefill times of experts and attention. Raises
    CoeldError."""
    with closing(WorkerProcess(KernelSetup(plan.threads, cpus=plan.cpus))) as worker:
        worker.deadline_s = MEASURE_S
        return worker.call(TimeThreads(), float)
