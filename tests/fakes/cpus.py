"""The files in which Linux describes the topology of some processors."""

from collections.abc import Iterable
from pathlib import Path


def per_cpu(name: str, values: Iterable[object]) -> dict[str, str]:
    return {f"sys/devices/system/cpu/cpu{i}/{name}": f"{v}\n" for i, v in enumerate(values)}


def imitate(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


SIBLINGS = "topology/thread_siblings_list"
PI_5 = per_cpu(SIBLINGS, range(4)) | per_cpu("cpu_capacity", [1024] * 4)
RK3588 = per_cpu(SIBLINGS, range(8)) | per_cpu("cpu_capacity", [414] * 4 + [1024, 1024, 1002, 1002])
RYZEN_5600 = per_cpu(SIBLINGS, [f"{core},{core + 6}" for core in range(6)] * 2)
CORE_I5_1235U = per_cpu(SIBLINGS, ["0-1", "0-1", "2-3", "2-3", *range(4, 12)]) | {
    "sys/devices/cpu_atom/cpus": "4-11\n"
}
CORE_ULTRA_285H = per_cpu(SIBLINGS, range(16)) | {
    "sys/devices/cpu_atom/cpus": "6-13\n",
    "sys/devices/cpu_lowpower/cpus": "14-15\n",
}
CORE_ULTRA_155H = (
    per_cpu(SIBLINGS, [*(f"{cpu & ~1}-{cpu | 1}" for cpu in range(12)), *range(12, 22)])
    | per_cpu("cache/index3/level", [3] * 20)
    | {"sys/devices/cpu_atom/cpus": "12-21\n"}
)
CORE_ULTRA_258V = (
    per_cpu(SIBLINGS, range(8))
    | per_cpu("cache/index3/level", [3] * 4)
    | {"sys/devices/cpu_atom/cpus": "4-7\n"}
)
