"""The driver of random faults in a swarm of real devices, for tests and `scripts/soak`.

In each round something happens while two clients ask two devices, and then all is mended. The
referee judges the answers. After each round the swarm must also

- be whole: all see each other, each serves experts, and a group has as many ranks as at first;
- have leaked nothing: one engine per device, no KV page pinned for another device, and the files,
  threads and memory of each process near what they were after its first round.

A seed gives the same schedule again, but not the same timing. Time is not dilated.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import NamedTuple

import psutil

from coeld.host.memory import anonymous_bytes
from coeld.wire.health import KEEP_S
from lab.daemons import driver
from lab.daemons.disasters import Disaster, Havoc
from lab.daemons.group import FaultyDevice
from lab.daemons.household import HomeDevice
from lab.daemons.lab_swarm import group_size
from lab.daemons.referee import PROMPTS, Referee
from lab.waiting import until

ASKED = 3
"""During a round, clients use only the first so many devices."""
PAUSE_S = 0.2
RELEASE_S_MAX = 10.0
"""What an engine needs only while it loads or answers is gone within this."""
ESTABLISHED = "01"
"""This is the state's number in /proc/net/tcp."""


class Held(NamedTuple):
    """What one process holds."""

    memory_mb: float
    """This leaves out pages of files, and the weights and caches that an engine accounts for."""
    handles: int
    threads: int


GROWTH_MAX = Held(64, 32, 16)


class ChaosDevice(FaultyDevice, HomeDevice):
    def held(self) -> Iterator[tuple[tuple[str, int], Held]]:
        """Yield the name and id of agent and engine, each with what it holds."""
        status = self.wait(lambda status: status["engine"]["stats"])
        stats = status["engine"]["stats"]
        moving = sum(stats[f"{what}_bytes"] for what in ("weights", "kv", "guest_kv"))
        for part, apart_bytes in ("agent", 0), ("engine", moving - stats["mapped_bytes"]):
            process = psutil.Process(pid := status[part]["pid"])
            memory_mb = (anonymous_bytes(pid) - apart_bytes) / 1e6
            held = Held(memory_mb, process.num_fds(), process.num_threads())
            yield (f"{self.name} {part}", pid), held


class Chaos:
    """Its methods raise driver.Failed if the swarm does not heal, or leaks."""

    def __init__(self, devices: Sequence[ChaosDevice]) -> None:
        driver.drain(devices)
        self.devices, self.referee = devices, Referee(devices[0])
        self._ranks = group_size(devices[0])
        self._first: dict[tuple[str, int], Held] = {}
        for device in devices:
            device.fault("slow")  # a board's pace

    @contextmanager
    def round(self) -> Iterator[None]:
        over, restarted = threading.Event(), set[ChaosDevice]()

        def is_whole() -> bool:
            restarted.update(filter(self._restart_if_barred, {*self.devices} - restarted))
            return not self._lacking()

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(self._keep_asking, number, over) for number in (0, 1)]
            try:
                yield
                until(is_whole, self._lacking, poll_s=0.5)
            finally:
                over.set()
        for client in clients:
            client.result()
        self.referee.ask_healed(self.devices)
        leaks = self._leaks
        until(lambda: not any(leaks()), lambda: [*leaks()], within_s=RELEASE_S_MAX, poll_s=0.5)

    def play(self, disasters: Sequence[Disaster]) -> None:
        havoc, began_s, outages = Havoc(self.devices), time.monotonic(), defaultdict(ExitStack)
        moments = [(d.at_s, True, d) for d in disasters] + [(d.end_s, False, d) for d in disasters]
        for at_s, begins, disaster in sorted(moments, key=lambda moment: moment[:2]):
            time.sleep(max(0.0, began_s + at_s - time.monotonic()))
            if begins:
                for device in (each for each in self.devices if disaster.kills(each.name)):
                    outages[disaster].enter_context(self.referee.outage(device))
                havoc.begin(disaster)
            else:
                havoc.end(disaster)
                outages[disaster].close()

    def wait_disconnected(self) -> None:
        """Wait until idle engines have closed the connections that they keep."""
        what = "idle engines keep their connections"
        until(
            lambda: not any(map(_is_connected, self.devices)), what, within_s=3 * KEEP_S, poll_s=1
        )

    def _keep_asking(self, number: int, over: threading.Event) -> None:
        """Ask one device, and the next ones while that fails."""
        turn, prompts = number, cycle(PROMPTS)
        while not over.wait(PAUSE_S * (turn != number)):
            is_complete = self.referee.ask(self.devices[turn % ASKED], next(prompts))
            turn = number if is_complete else turn + 1

    def _restart_if_barred(self, device: ChaosDevice) -> bool:
        """Do as the verdict advises for a device whose engine was killed more than once."""
        node = device.wait()["node"]
        (me,) = (each for each in node["members"] if each["node"] == node["me"])
        if is_barred := me["untested"] and me["relapses"] > 1:
            with self.referee.outage(device):
                device.stop()
                device.start()
        return is_barred

    def _lacking(self) -> str:
        if not driver.settled(self.devices, len(self.devices)):
            return "the swarm is not whole again"
        members = self.devices[0].wait()["node"]["members"]
        alive = (each for each in members if each["status"] == "alive")
        if idle := [each["name"] for each in alive if each["untested"] or not each["serving"]]:
            return f"{', '.join(idle)} left out"
        ranks = group_size(self.devices[0])
        return f"a group of {ranks} in place of {self._ranks}" if 0 < ranks < self._ranks else ""

    def _leaks(self) -> Iterator[str]:
        for device in self.devices:
            if len(engines := device.pids()["engine"]) != 1:
                yield f"{device.name} has the engines {engines}"
            if device.wait()["engine"]["stats"].get("guest_kv_bytes"):
                yield f"{device.name} pins KV pages though nobody asks"
            for process, now in device.held():
                first = self._first.setdefault(process, now)
                if any(b - a > most for a, b, most in zip(first, now, GROWTH_MAX, strict=True)):
                    yield f"{process} grew from {first} to {now}"


def _is_connected(device: ChaosDevice) -> bool:
    """Return whether its engine has an established TCP connection."""
    for pid in device.pids()["engine"]:
        files = set()
        for fd in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                files.add(str(fd.readlink()))
        for table in Path(f"/proc/{pid}/net").glob("tcp*"):
            rows = map(str.split, table.read_text().splitlines()[1:])
            if any(row[3] == ESTABLISHED and f"socket:[{row[9]}]" in files for row in rows):
                return True
    return False
