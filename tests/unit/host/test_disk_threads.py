"""The event loop goes on while a thread waits for the disk, and the lab's guard notices if not."""

import asyncio
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from coeld.host.disk_threads import (
    Refresher,
    entered,
    finish_in_thread,
    in_state_thread,
    queue_state_write,
)
from lab.daemons.loop_guard import guarded, take_findings
from lab.waiting import WAIT_S

PROGRAM = """
import asyncio, os, pathlib, shutil, sys, uvloop
path = pathlib.Path(sys.argv[1])
file = path.open("w")

def planted():
    exec(sys.argv[2])

async def main():
    pathlib.Path("/proc/meminfo").read_text()
    await asyncio.to_thread(path.stat)
    await asyncio.to_thread(planted) if sys.argv[3] == "thread" else planted()

with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
    runner.run(main())
"""
PLANTED = (
    "path.read_bytes()",
    "path.exists()",
    "shutil.disk_usage(path)",
    "os.listdir(path.parent)",
    "os.fsync(file.fileno())",
    "import colorsys",
)


@pytest.mark.parametrize(
    ("code", "where"), [*((code, "loop") for code in PLANTED), ("; ".join(PLANTED), "thread")]
)
def test_the_guard_finds_disk_io_only_on_the_loop(tmp_path, code: str, where: str) -> None:
    command = sys.executable, "-c", PROGRAM, tmp_path / "file", code, where
    subprocess.run(guarded(command, tmp_path / "findings"), check=True)
    assert ("in planted" in take_findings(tmp_path / "findings")) == (where == "loop")


def test_the_guard_runs_the_sitecustomize_that_it_hides(tmp_path) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('hidden')")
    command = "env", f"PYTHONPATH={tmp_path}", sys.executable, "-c", ""
    assert subprocess.check_output(guarded(command, tmp_path / "findings")) == b"hidden\n"


def test_changes_of_the_state_keep_their_order_behind_a_stalled_one() -> None:
    disk, done = threading.Event(), []

    async def main() -> None:
        queue_state_write(lambda: done.append(disk.wait(WAIT_S)))
        queue_state_write(lambda: done.append("second"))
        asyncio.get_running_loop().call_soon(disk.set)
        await in_state_thread(done.append, "third")

    asyncio.run(main())
    assert done == [True, "second", "third"]


def test_a_cancelled_task_closes_its_file_only_after_the_call_has_ended() -> None:
    disk, steps = threading.Event(), []

    @contextmanager
    def opened():
        yield
        steps.append("closed")

    async def work() -> None:
        async with entered(opened):
            await finish_in_thread(lambda: steps.append(disk.wait(WAIT_S)))

    async def main() -> None:
        task = asyncio.create_task(work())
        for _ in range(3):
            await asyncio.wait([task], timeout=0.05)
            task.cancel()
        disk.set()
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())
    assert steps in ([True, "closed"], ["closed"])  # a busy machine cancels it while it opens


def test_a_stalled_reading_is_neither_awaited_nor_repeated() -> None:
    disk, calls = threading.Event(), []

    async def main() -> None:
        refresher = Refresher(lambda: calls.append(disk.wait(WAIT_S)), wait_s=0.01)
        assert [await refresher.refresh() for _ in range(5)] == [False] * 5
        disk.set()

    asyncio.run(main())
    assert calls == [True]
