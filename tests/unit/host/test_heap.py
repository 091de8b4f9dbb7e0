"""A daemon's heap, in a process of its own: malloc's options cannot be set back."""

import json
import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the options are glibc's")

BUFFER_BYTES, BUFFERS, ROUNDS = 2 << 20, 4, 20
PROGRAM = f"""
import resource
from coeld.host.heap import give_memory_back, keep_freed_buffers, resident_bytes

def faults_of(rounds):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(rounds):
        [b"x" * {BUFFER_BYTES} for _ in range({BUFFERS})]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

keep_freed_buffers()
first, later, held_bytes = faults_of(1), faults_of({ROUNDS}), resident_bytes()
give_memory_back()
print([first, later, held_bytes - resident_bytes()])
"""
THREADS_PROGRAM = f"""
from concurrent.futures import ThreadPoolExecutor
from coeld.host.heap import give_memory_back, resident_bytes, use_one_heap

def work():
    return [len(b"x" * {BUFFER_BYTES}) for _ in range(2)]

use_one_heap()
before_bytes, pools = resident_bytes(), [ThreadPoolExecutor(1) for _ in range({BUFFERS})]
for pool in pools:
    pool.submit(work).result()
give_memory_back()
print(resident_bytes() - before_bytes)
"""


def test_what_threads_have_freed_is_given_back() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", THREADS_PROGRAM])) < BUFFER_BYTES


def test_freed_buffers_are_reused_until_they_are_given_back() -> None:
    first, later, freed_bytes = json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM]))
    assert later < first
    assert freed_bytes > (BUFFERS - 1) * BUFFER_BYTES
