"""The engine's heap, in a process of its own: malloc's options cannot be set back."""

import json
import platform
import subprocess
import sys

import pytest

BUFFER_BYTES, BUFFERS, ROUNDS = 2 << 20, 4, 20
PROGRAM = f"""
import resource
from coeld.host.heap import give_memory_back, resident_bytes, use_one_heap

def faults_of(rounds):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(rounds):
        [b"x" * {BUFFER_BYTES} for _ in range({BUFFERS})]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

use_one_heap()
first, later, held_bytes = faults_of(1), faults_of({ROUNDS}), resident_bytes()
give_memory_back()
print([first, later, held_bytes - resident_bytes()])
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the options are glibc's")
def test_freed_buffers_are_reused_until_they_are_given_back() -> None:
    first, later, freed_bytes = json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM]))
    assert later < first
    assert freed_bytes > (BUFFERS - 1) * BUFFER_BYTES
