"""Limits as a process sees them in a container, where its own control group is the top one."""

import os
from pathlib import Path

import pytest

from coeld.host.cgroups import usable_cores
from coeld.host.memory import read_memory
from tests.fakes.cpus import imitate

GIB = 1 << 30
VERSION_2 = {
    "memory.max": 2 * GIB,
    "memory.high": "max",
    "memory.current": GIB,
    "memory.stat": f"active_file 0\ninactive_file {GIB // 2}",
    "cpu.max": "300000 100000",
}
VERSION_1 = {
    "memory/memory.limit_in_bytes": 2 * GIB,
    "memory/memory.usage_in_bytes": GIB,
    "memory/memory.stat": f"total_active_file 0\ntotal_inactive_file {GIB // 2}",
    "cpu/cpu.cfs_quota_us": 300000,
    "cpu/cpu.cfs_period_us": 100000,
}


@pytest.mark.parametrize(
    ("groups", "folder", "files"),
    [
        pytest.param("0::/", "", VERSION_2, id="v2 with a cgroup namespace"),
        pytest.param("0::/kubepods/pod/c", "kubepods/pod", VERSION_2, id="v2, limits on the pod"),
        pytest.param("4:memory:/docker/c\n3:cpu,cpuacct:/docker/c", "", VERSION_1, id="v1"),
    ],
)
def test_the_limits_of_a_container_count_instead_of_the_machine(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    groups: str,
    folder: str,
    files: dict[str, object],
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {*range(16)})
    imitate(tmp_path / "sys/fs/cgroup" / folder, {name: f"{files[name]}\n" for name in files})
    meminfo = "MemTotal: 64000000 kB\nMemAvailable: 60000000 kB\n"
    imitate(tmp_path / "proc", {"self/cgroup": f"{groups}\n", "meminfo": meminfo})
    memory = read_memory(tmp_path)
    assert (memory.total_bytes, memory.available_bytes) == (2 * GIB, 3 * GIB // 2)
    assert usable_cores(tmp_path) == 3
