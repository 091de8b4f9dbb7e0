"""Which machine's cores a device says that it computes with."""

import os
from pathlib import Path

from coeld.host.cgroups import core_share, usable_cores
from coeld.sizing.facts import UNSHARED
from tests.fakes.cpus import imitate


def machine(root: Path, boot: str, quota: str = "") -> Path:
    """What the kernel says of one boot, in a control group with this quota."""
    files = {"proc/sys/kernel/random/boot_id": boot, "proc/self/cgroup": "0::/pi\n"}
    if quota:
        files["sys/fs/cgroup/pi/cpu.max"] = quota
    return imitate(root, files)


def test_the_machine_is_told_apart_and_the_share_is_what_threads_and_quota_allow(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    one = machine(tmp_path / "one", "8c2f\n")
    same = machine(tmp_path / "same", "8c2f\n", "30000 100000")
    other = machine(tmp_path / "other", "77aa\n")
    assert core_share(1, one).machine == core_share(4, same).machine != core_share(1, other).machine
    assert [core_share(threads, one).percent for threads in (1, 2, 4, 9)] == [25, 50, 100, 100]
    assert core_share(4, same).percent == 8
    assert core_share(4, tmp_path / "nothing") == UNSHARED


def test_as_many_threads_as_have_a_core_to_themselves(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2, 3})
    assert usable_cores(machine(tmp_path / "free", "8c2f\n")) == 3
    for quota, cores in {"150000 100000": 2, "30000 100000": 1, "800000 100000": 3}.items():
        assert usable_cores(machine(tmp_path / quota, "8c2f\n", quota)) == cores
