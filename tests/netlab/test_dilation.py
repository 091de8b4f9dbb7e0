"""What a program sees under time dilation.

A busy host makes things later, never earlier, so most bounds are lower ones. How close the lab
comes to its profiles is measured by benchmarks/run lab_calibration.
"""

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.network import PROFILES, Disk, Lab, Machine, missing
from lab.network.lab import ROOT

REASON = missing()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timing,
    pytest.mark.skipif(REASON is not None, reason=REASON or ""),
]
K = 3
DISK = Disk(mb_per_s=20)
TIMED = """
import os, select, socket, sys, threading, time
def burn(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end: pass
{setup}
print(flush=True); input()
began = time.monotonic()
{code}
print(began, time.monotonic())
"""
WAITS = {
    "sleep": "time.sleep(0.1)",
    "select": "select.select([], [], [], 0.1)",
    "poll": "select.poll().poll(100)",
    "epoll": "select.epoll().poll(0.1)",
    "lock": "threading.Event().wait(0.1)",
}


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    machines = [Machine(disk=DISK), Machine(speed=0.5)]
    with Lab(["a", "slow"], PROFILES["far"], machines=machines, dilation=K) as lab:
        yield lab


def prepare(lab: Lab, name: str, code: str, setup: str = "") -> subprocess.Popen[str]:
    """A program that runs `code` when it reads a line."""
    argv = [sys.executable, "-S", "-c", TIMED.format(code=code, setup=setup)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with lab.fast_forward():
        process = lab.start(name, argv, cwd=ROOT, text=True, **pipes)
        assert process.stdout.readline() == "\n"
    return process


def run(lab: Lab, name: str, code: str, setup: str = "") -> tuple[float, float]:
    """The virtual and the real seconds that `code` takes."""
    process = prepare(lab, name, code, setup)
    real_s, before_s = time.monotonic(), lab.clock.now()
    began_s, ended_s = map(float, process.communicate("\n")[0].split())
    assert before_s - 0.03 < began_s < ended_s < lab.clock.now() + 0.001  # it is the lab's clock
    lag_s = max(0, before_s - began_s)  # a preempted thread catches up by sleeping less
    return ended_s - began_s, time.monotonic() - real_s + K * lag_s


@pytest.mark.parametrize("code", [*WAITS.values(), "burn(0.1)"], ids=[*WAITS, "compute"])
def test_waiting_and_computing_take_k_times_as_long(lab: Lab, code: str) -> None:
    virtual_s, real_s = run(lab, "a", code)
    assert virtual_s >= 0.099
    assert real_s >= 0.09 * K


def test_a_device_of_half_the_speed_gets_half_the_cpu_time(lab: Lab) -> None:
    code = "before = sum(os.times()[:2]); burn(0.3); assert sum(os.times()[:2]) - before < 0.2"
    assert run(lab, "slow", code)[0] >= 0.299


def test_the_threads_of_a_device_share_one_core(lab: Lab) -> None:
    setup = (
        "import hashlib\n"
        "def work():\n"
        "    end = time.thread_time() + 0.1\n"
        "    while time.thread_time() < end: hashlib.sha256(bytes(1 << 19)), time.monotonic()\n"
        "threads = [threading.Thread(target=work) for _ in range(3)]\n"
        "assert len(os.sched_getaffinity(0)) == 1"
    )
    code = "[each.start() for each in threads], [each.join() for each in threads]"
    assert run(lab, "a", code, setup)[0] >= 0.25


def test_a_nice_thread_gets_a_small_part_of_a_busy_core(lab: Lab) -> None:
    setup = (
        "import hashlib\n"
        "data, rounds = bytes(1 << 19), []\n"
        "def work(): hashlib.sha256(data), os.write(1, b'')  # it pauses without the GIL\n"
        "def nicely():\n"
        "    nice = os.getpriority(os.PRIO_PROCESS, 0) + 10\n"
        "    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), nice)\n"
        "    while True: rounds.append(work())"
    )
    code = (
        "threading.Thread(target=nicely, daemon=True).start()\n"
        "for _ in range(300): work()\n"
        "assert 0 < len(rounds) < 150, len(rounds)"
    )
    run(lab, "a", code, setup)


def test_other_threads_run_during_a_long_call_into_c(lab: Lab) -> None:
    setup = (
        "import ctypes\n"
        "zlib, data, ticks = ctypes.CDLL('libz.so.1'), bytes(1 << 30), []\n"
        "def tick():\n"
        "    while True: time.sleep(0.01), ticks.append(time.monotonic())\n"
        "threading.Thread(target=tick, daemon=True).start()"
    )
    code = (
        "zlib.crc32(0, data, len(data)); ended = time.monotonic()\n"
        "assert any(0.6 < (each - began) / (ended - began) < 0.9 for each in ticks)"
    )
    run(lab, "slow", code, setup)


def test_a_wait_keeps_its_virtual_length_when_the_factor_changes(lab: Lab) -> None:
    process = prepare(lab, "a", "print(flush=True); select.poll().poll(200)")
    with lab.dilated(1):
        print(file=process.stdin, flush=True)
        process.stdout.readline()
    began_s, ended_s = map(float, process.communicate()[0].split())
    assert began_s + 0.2 <= ended_s < lab.clock.now() + 0.001


@pytest.mark.parametrize("call", ["read", "preadv", "asynchronous"])
def test_reads_are_no_faster_than_the_disk(lab: Lab, tmp_path: Path, call: str) -> None:
    size, path = 1 << 21, tmp_path / "weights"
    path.write_bytes(bytes(size))
    setup, code = f"file = os.open('{path}', os.O_RDONLY)", f"os.read(file, {size})"
    if call == "preadv":  # the C function behind it depends on how Python was built
        code = f"os.preadv(file, [bytearray({size})], 0)"
    elif call == "asynchronous":
        setup += (
            f"; sys.path = {sys.path}; import mmap"
            "; from coeld.engine.model.offload.read_queue import *"
        )
        setup += f"; queue, buffer = ReadQueue(), mmap.mmap(-1, {size})"
        code = f"queue.submit(7, file, buffer, Extents([(0, {size})]))"
        code += f"; assert queue.wait(5) == [(7, {size})]"
    assert run(lab, "a", code, setup)[0] >= size / 1e6 / DISK.mb_per_s


def test_the_kernels_round_trip_is_in_virtual_time(lab: Lab) -> None:
    with lab.inside("slow"):
        listener = socket.create_server(("", 4000))
    code = (
        f"sock = socket.create_connection(('{lab.addresses['slow']}', 4000))\n"
        "info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 72)\n"
        "rtt_s = int.from_bytes(info[68:], sys.byteorder) / 1e6\n"
        "assert 0.019 <= rtt_s <= 1.5 * (time.monotonic() - began), rtt_s"
    )
    with listener:
        virtual_s, real_s = run(lab, "a", code)
    assert virtual_s >= 0.02
    assert real_s >= 0.019 * K


def test_each_device_is_a_machine_of_its_own(lab: Lab) -> None:
    """Daemons with the same boot id would expect to share cores."""
    argv = [sys.executable, "-S", "-c", "print(open('/proc/sys/kernel/random/boot_id').read())"]
    started = [lab.start(name, argv, stdout=subprocess.PIPE) for name in ("a", "slow", "a")]
    first, other, again = (process.communicate()[0] for process in started)
    assert first == again != other


def test_impossible_machines_are_refused() -> None:
    with pytest.raises(ValueError, match="must be positive"):
        Machine(speed=0)
    with pytest.raises(ValueError, match="1 machines for 2 devices"):
        Lab(["a", "b"], PROFILES["lan"], machines=[Machine()])
    with pytest.raises(ValueError, match="needs machines"):
        Lab(["a"], PROFILES["lan"], dilation=4)
