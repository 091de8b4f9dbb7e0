"""Thread plans for imitated /sys trees of real processors."""

import os

import pytest

from coeld.host.cpu.topology import thread_plans
from tests.fakes.cpus import (
    CORE_I5_1235U,
    CORE_ULTRA_155H,
    CORE_ULTRA_258V,
    CORE_ULTRA_285H,
    PI_5,
    RK3588,
    RYZEN_5600,
    imitate,
)


@pytest.mark.parametrize(
    ("files", "allowed", "plans"),
    [
        (PI_5, range(4), [(4, range(4))]),
        (RK3588, range(8), [(4, range(4, 8))]),
        (RK3588, range(4), [(4, range(4))]),
        (RK3588, range(2, 6), [(2, range(4, 6))]),
        (RYZEN_5600, range(12), [(6, range(12)), (12, range(12))]),
        (RYZEN_5600, range(6), [(6, range(6))]),
        (RYZEN_5600, [0, 6, 7], [(2, [0, 6, 7]), (3, [0, 6, 7])]),
        (CORE_I5_1235U, range(12), [(2, range(4)), (10, range(12)), (12, range(12))]),
        (CORE_I5_1235U, range(4, 12), [(8, range(4, 12))]),
        (CORE_ULTRA_285H, range(16), [(6, range(6)), (14, range(14))]),
        (CORE_ULTRA_285H, [14, 15], [(2, [14, 15])]),
        (CORE_ULTRA_155H, range(22), [(6, range(12)), (14, range(20)), (20, range(20))]),
        (CORE_ULTRA_258V, range(8), [(4, range(4)), (8, range(8))]),
        ({}, range(3), [(3, range(3))]),
        (dict.fromkeys(CORE_I5_1235U | RK3588, "what?"), range(8), [(8, range(8))]),
    ],
)
def test_plans_follow_topology_and_affinity(tmp_path, monkeypatch, files, allowed, plans) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {*allowed})
    assert thread_plans(imitate(tmp_path, files)) == [(n, {*cpus}) for n, cpus in plans]


def test_a_quota_leaves_no_choice_of_more_threads(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {*range(12)})
    quota = {"proc/self/cgroup": "0::/pi\n", "sys/fs/cgroup/pi/cpu.max": "200000 100000"}
    assert thread_plans(imitate(tmp_path, CORE_I5_1235U | quota)) == [(2, {0, 1, 2, 3})]
