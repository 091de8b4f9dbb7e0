"""The resident memory of a family of real processes."""

import mmap
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from coeld.host import resident
from coeld.host.resident import CHECKS_MAX, ResidentMemory

MB = 1_000_000
FILE_MB, OWN_MB = 60, 20
PROGRAM = f"""
import mmap, subprocess, sys
with open(sys.argv[1], "rb") as file:
    mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
mapped[::{mmap.PAGESIZE}]
own = [b"x" * {OWN_MB * MB}]
if children := int(sys.argv[2]):
    subprocess.run([*sys.orig_argv[:-1], str(children - 1)])
else:
    print(flush=True)
    for _line in sys.stdin:
        own.append(b"x" * {OWN_MB * MB})
        print(flush=True)
"""
Start = Callable[[int], subprocess.Popen]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a process with a chain of descendants, which all map the same file."""
    (path := tmp_path / "weights").write_bytes(bytes(FILE_MB * MB))
    started = []

    def one(descendants: int) -> subprocess.Popen:
        command = [sys.executable, "-I", "-S", "-c", PROGRAM, path, str(descendants)]
        started.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        started[-1].stdout.readline()
        return started[-1]

    yield one
    for process in started:
        with process:  # closes its input, and waits
            pass


@pytest.mark.parametrize("has_lists", [True, False], ids=["lists of children", "scan"])
def test_all_descendants_count_and_a_shared_file_counts_once(
    start: Start, has_lists: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_lists:
        monkeypatch.setattr(resident, "matching", lambda *_: [])
    parent = psutil.Process(start(2).pid)
    start(0)  # another program maps the file too
    (memory := ResidentMemory(parent.pid)).measure()
    sizes = [each.memory_info() for each in (parent, *parent.children(recursive=True))]
    expected = sum(each.rss - each.shared for each in sizes) + sizes[0].shared
    assert memory.bytes == pytest.approx(expected, abs=2 * MB)
    assert (FILE_MB + 3 * OWN_MB) * MB < memory.bytes < (2 * FILE_MB + 3 * OWN_MB) * MB


def test_it_is_measured_again_after_growth_and_otherwise_seldom(start: Start) -> None:
    memory = ResidentMemory((process := start(1)).pid)
    assert memory.is_outdated()
    memory.measure()
    assert [memory.is_outdated() for _ in range(CHECKS_MAX)].index(True) == CHECKS_MAX - 1
    memory.measure()
    before = memory.bytes
    process.stdin.write(b"\n"), process.stdin.flush(), process.stdout.readline()
    assert memory.is_outdated()
    memory.measure()
    assert memory.bytes - before == pytest.approx(OWN_MB * MB, abs=2 * MB)


def test_page_tables_are_not_walked_again_while_no_size_changes(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    (memory := ResidentMemory(start(1).pid)).measure()
    before, text, read = memory.bytes, resident.text, []
    monkeypatch.setattr(resident, "text", lambda path: read.append(path) or text(path))
    memory.measure()
    assert read
    assert not any(path.endswith("smaps_rollup") for path in read)
    assert memory.bytes == before


def test_a_process_that_has_ended_has_no_memory(start: Start) -> None:
    (process := start(0)).communicate()
    (memory := ResidentMemory(process.pid)).measure()
    assert memory.bytes == 0
