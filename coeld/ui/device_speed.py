"""Measures this device's memory and kernel speeds, for predictions while no daemon reports them.

The engine's own calibration runs in a child process, since ONNX Runtime's thread pool can be set
only once in a process. It takes about two seconds, and is cached in the state directory.
"""

import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from coeld.errors import StartError
from coeld.host.child import environment
from coeld.host.disk import read_mb_per_s
from coeld.host.memory import default_budget_bytes, read_memory
from coeld.host.places import places
from coeld.planning.fleet import Machine
from coeld.settings.config import Config
from coeld.store.store import Store, free_bytes
from coeld.swarm.deployment.fleet import CUT_US
from coeld.wire.ipc.kernels import Kernels

MEASURE_S: Final = 60.0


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
    with suppress(StartError, subprocess.SubprocessError, msgspec.DecodeError):
        state_dir, threads = places(config).state_dir, config.engine.threads
        command = [sys.executable, "-m", __name__, str(state_dir), str(threads)]
        done = subprocess.run(
            command, capture_output=True, env=environment(), timeout=MEASURE_S, check=True
        )
        return msgspec.json.decode(done.stdout, type=Kernels)
    return None


def _main(state_dir: Path, threads: int) -> None:
    from coeld.engine.model.threads import use_threads
    from coeld.engine.serving.bench.calibrate import KernelCalibration
    from coeld.engine.serving.bench.threads import choose_threads

    with suppress(OSError):
        state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    threads = choose_threads(state_dir, threads=threads)
    use_threads(threads)
    calibration = KernelCalibration(state_dir / "calibration.json", threads, lambda *_, **__: None)
    sys.stdout.buffer.write(msgspec.json.encode(calibration.kernels))


if __name__ == "__main__":
    _main(Path(sys.argv[1]), int(sys.argv[2]))
