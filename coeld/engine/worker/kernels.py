"""Runs ONNX Runtime as the reference for the kernels' check, and times the kernels."""

import os
from statistics import geometric_mean
from typing import assert_never

from coeld.compression.rows import Rows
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
from coeld.host.cpu.contention import runnable_between, thread_times
from coeld.wire.ipc.kernels import ROWS


def run_reference(request: RunReference) -> Rows:
    session = CpuSession(request.model, *request.names, gated=request.gated)
    return session.run(request.x.values, request.columns)


class KernelWorker:
    """Computes as the engine does: with its kernels, and as many threads."""

    def __init__(self, setup: KernelSetup) -> None:
        if setup.cpus:
            os.sched_setaffinity(0, setup.cpus)
        set_threads(setup.threads)
        use(setup.kernels)

    def handle(self, request: KernelRequest) -> object:
        match request:
            case RunReference():
                return PackedArray.of(run_reference(request))
            case TimeKernels(clock_mhz, backend):
                began = thread_times(os.getpid())
                kernels = measure(clock_mhz, backend=backend)
                return kernels, runnable_between(began, thread_times(os.getpid())).share
            case TimeThreads():
                runs = MAKERS["experts"](), MAKERS["attention"]()
                return geometric_mean(run(rows).us for run in runs for rows in (ROWS[0], ROWS[-1]))
            case _:
                assert_never(request)
