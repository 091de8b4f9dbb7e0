"""Measures this device's memory and kernel speeds, for predictions while no daemon reports them.

The engine's own calibration takes about two seconds, and is cached in the state directory.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from coeld.errors import CoeldError, StartError
from coeld.host.disk import read_mb_per_s
from coeld.host.memory import default_budget_bytes, read_memory
from coeld.host.places import places
from coeld.planning.fleet import Machine
from coeld.settings.config import Config
from coeld.store.store import Store, free_bytes
from coeld.swarm.deployment.fleet import CUT_US
from coeld.wire.ipc.kernels import Kernels


def this_machine(config: Config) -> Machine:
    """`measured` is False if the speeds are unknown."""
    kernels, available = _kernels(config), read_memory().available_bytes
    disk_mb_per_s, disk_bytes = _disk(config) if config.memory.offload else (0, 0)
    decode, prefill = kernels.speeds(routed=True) if kernels else (1, 1)
    return Machine(
        name="this device",
        profile="this kind",
        budget_bytes=min(
            config.memory.budget_mb * 1_000_000 or default_budget_bytes(available), available
        ),
        kernel_mb_per_s=decode,
        row_mb_per_s=prefill,
        cut_us=CUT_US,
        link="ethernet",
        asks=True,
        measured=kernels is not None,
        disk_mb_per_s=disk_mb_per_s,
        offload_bytes=disk_bytes,
    )


def _disk(config: Config) -> tuple[int, int]:
    with suppress(StartError, OSError):
        store = Store(places(config).store_dir)
        return read_mb_per_s(store.root), store.used_bytes() + free_bytes(store.root)
    return 0, 0


def _kernels(config: Config) -> Kernels | None:
    with suppress(CoeldError, ImportError), ThreadPoolExecutor(1, "calibration") as thread:
        return thread.submit(_calibrate, places(config).state_dir, config.engine.threads).result()
    return None


def _calibrate(state_dir: Path, threads: int) -> Kernels:
    """This restricts the calling thread to the engine's CPUs."""
    from coeld.engine.serving.bench.calibrate import KernelCalibration
    from coeld.engine.serving.bench.threads import choose_threads

    with suppress(OSError):
        state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    threads = choose_threads(state_dir, threads=threads)
    return KernelCalibration(state_dir / "calibration.json", threads, lambda _: None).kernels
