"""Runs ONNX Runtime as the reference for the kernels' check, and times the kernels."""

import os
from statistics import geometric_mean
from typing import assert_never

from coeld.engine.model.native import set_threads, use
from coeld.engine.model.native.sessions import CpuSession
from coeld.engine.model.worker_messages import (
    KernelRequest,
    KernelSetup,
    PackedArray,
    RunReference,
    TimeKernels,
    TimeThreads,
)
from coeld.engine.worker.timing import MAKERS, measure
from coeld.host.cpu.contention import runnable_time
from coeld.wire.ipc.kernels import ROWS


class KernelWorker:
    """Computes as the engine does: with its kernels, and as many threads."""

    def __init__(self, setup: KernelSetup) -> None:
        if setup.cpus:
            os.sched_setaffinity(0, setup.cpus)
        set_threads(setup.threads)
        use(setup.kernels)

    def handle(self, request: KernelRequest) -> object:
        match request:
            case RunReference(model, x, columns, names, gated):
                return PackedArray.of(CpuSession(model, *names, gated=gated).run(x.values, columns))
            case TimeKernels(clock_mhz, backend):
                began = runnable_time(os.getpid())
                kernels = measure(clock_mhz, backend=backend)
                return kernels, runnable_time(os.getpid()).since(began).share
            case TimeThreads():
                runs = MAKERS["experts"](), MAKERS["attention"]()
                return geometric_mean(run(rows).us for run in runs for rows in (ROWS[0], ROWS[-1]))
            case _:
                assert_never(request)
