"""Random faults in a swarm of real devices on an emulated network, and what must never happen.

One swarm lives through many schedules, one after the other (lab/daemons/disasters.py says what is
in them). Meanwhile two readers ask through two devices, one short greedy answer after the other.
After each schedule everything is mended, and the swarm must

- have lost no answer: each one is complete, but for those whose own device's agent or engine was
  killed; these end with an error, and another device gives the same answer;
- have given no wrong token: every text is the one of the undisturbed swarm;
- be whole again: everybody sees everybody, every expert has an owner, all agree on the routes;
- have left no device out: each serves experts, and a tensor-parallel group is as large as at first;
- have leaked nothing: two processes per device, files, threads and memory of a process near what
  they were when it was first seen at rest, and no KV page pinned for another device.

At the end, the idle engines must close their connections. Processes die too often here to show a
slow leak, which `scripts/soak` looks for.

A seed gives the same schedule again (not the same timing). `scripts/faults --random N` runs it.
It checks correctness, so time is not dilated: the devices share the host's cores.
"""

import math
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count, takewhile
from pathlib import Path
from random import Random

from coeld.trust.swarm_key import SwarmKey
from coeld.wire.health import KEEP_S
from lab.daemons import driver
from lab.daemons.agents import Section
from lab.daemons.disasters import Disaster, Havoc, schedule
from lab.daemons.driver import Failed
from lab.daemons.lab_swarm import (
    LabDevice,
    Size,
    Stalls,
    Transcript,
    group_size,
    swarm_in_lab,
    transcribe,
)

PROMPTS = ("Why is the sky blue?", "Name three colours.", "A")
FORMING_S_MAX = 90.0
"""From the first start; the machine may be busy with other things."""
WHOLE_S_MAX = 30.0
"""A swarm that is not whole, or an answer that has not failed, this long after a disaster hangs."""
ERROR_AIM_S = 2.0
"""An answer should fail this soon after its decoder has died. A miss is only reported."""
PAUSE_S = 0.2
LOADING_S_MAX = 10.0
"""What an engine needs only while it loads is gone within this."""
FILES_MAX, THREADS_MAX, GROWTH_BYTES_MAX = 32, 16, 64 << 20
"""What a process may have more of than when it was first seen at rest."""
ESTABLISHED = "01"
"""This is the state's number in /proc/net/tcp."""
STALL_S = 1.0
"""This program woke so late that the machine itself stood still: being late is no verdict then."""


@dataclass
class Outcome:
    """What one schedule came to."""

    broken: list[str] = field(default_factory=list)
    """Promises."""
    answers: int = 0
    lost: int = 0
    """Answers whose decoder was killed."""
    refused: int = 0
    silence_s: float = 0.0
    error_s: float = 0.0
    """The slowest answer took this long to fail after its decoder had died."""
    whole_s: float = 0.0
    faults: int = 0
    stalls: Stalls = field(default_factory=Stalls)


class Chaos:
    """One swarm and what is known of it."""

    def __init__(self, devices: Sequence[LabDevice], tokens: int) -> None:
        self.devices, self.tokens = devices, tokens
        self.names = [device.name for device in devices]
        self.first_sizes: dict[int, Size] = {}
        self.times: list[list[float]] = []
        """When each disaster of the schedule really began and ended."""
        driver.wait_settled(list(devices), len(devices), time.monotonic())
        self.texts = {prompt: self._undisturbed(prompt) for prompt in PROMPTS}
        self.ranks = group_size(devices[0])

    def _undisturbed(self, prompt: str) -> str:
        transcript = transcribe(self.devices[0], prompt, self.tokens)
        if not transcript.reason:
            raise Failed(f"the undisturbed swarm did not answer: {transcript.error}")
        return transcript.text

    def run(self, disasters: Sequence[Disaster]) -> Outcome:
        outcome, lock = Outcome(faults=len(disasters)), threading.Lock()
        self.times = [[math.inf, math.inf] for _ in disasters]
        over = threading.Event()
        started = time.monotonic()
        readers = [
            threading.Thread(
                target=self._read,
                args=(number, disasters, started, over, outcome, lock),
                daemon=True,  # Ctrl-C does not wait for answers of a swarm that is taken down
            )
            for number in (0, 1)
        ]
        with Stalls() as outcome.stalls:
            for reader in readers:
                reader.start()
            self._havoc(disasters, started)
            self._whole(outcome)
            over.set()
            for reader in readers:
                reader.join()
        self._check_afterwards(outcome)
        return outcome

    def _havoc(self, disasters: Sequence[Disaster], started: float) -> None:
        havoc = Havoc(self.devices)
        moments = [(d.at_s, 1, n) for n, d in enumerate(disasters)]
        moments += [(d.end_s, 0, n) for n, d in enumerate(disasters)]
        for at_s, begins, n in sorted(moments):
            due = started + at_s
            time.sleep(max(0.0, due - time.monotonic()))
            self.times[n][1 - begins] = time.monotonic()
            (havoc.begin if begins else havoc.end)(disasters[n])

    def _read(
        self,
        number: int,
        disasters: Sequence[Disaster],
        started: float,
        over: threading.Event,
        outcome: Outcome,
        lock: threading.Lock,
    ) -> None:
        """Ask through one device until the schedule is over; when that one fails through others."""
        turn, count = number, 0
        while True:
            last = over.is_set()
            prompt = PROMPTS[count % len(PROMPTS)]
            device = self.devices[turn % len(self.devices)]
            transcript = transcribe(device, prompt, self.tokens)
            with lock:
                outcome.answers += 1
                self._judge(transcript, prompt, device, disasters, started, outcome)
            if transcript.reason:
                count, turn = count + 1, number
                if last:
                    return
            else:
                turn += 1
                allowed_s = disasters[-1].end_s + WHOLE_S_MAX + outcome.stalls.longest_s
                if time.monotonic() - started > allowed_s:
                    with lock:
                        outcome.broken.append(f"no device answered any more: {transcript.error}")
                    return
                time.sleep(PAUSE_S)

    def _judge(
        self,
        transcript: Transcript,
        prompt: str,
        device: LabDevice,
        disasters: Sequence[Disaster],
        started: float,
        outcome: Outcome,
    ) -> None:
        outcome.silence_s = max(outcome.silence_s, transcript.silence_s())
        when = f"asked {device.name} at {transcript.began_s - started:.2f} s, "
        when += f"ended {transcript.ended_s - started:.2f} s"
        if transcript.reason:
            if transcript.text != self.texts[prompt]:
                pairs = zip(transcript.text, self.texts[prompt], strict=False)
                same = sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
                outcome.broken.append(
                    f"a wrong token after {same} of {len(self.texts[prompt])} characters ({when})"
                )
            return
        if not self.texts[prompt].startswith(transcript.text):
            outcome.broken.append(f"a wrong token in a broken answer ({when})")
        if transcript.refused:
            outcome.refused += 1
            return
        deaths = [
            began
            for (began, ended), disaster in zip(self.times, disasters, strict=True)
            if disaster.kills(device.name)
            and began <= transcript.ended_s
            and ended >= transcript.began_s
        ]
        if not deaths:
            outcome.broken.append(f"a lost answer: {transcript.error} ({when})")
            return
        error_s = transcript.ended_s - max(transcript.began_s, *deaths)
        outcome.error_s = max(outcome.error_s, error_s)
        if error_s > WHOLE_S_MAX + outcome.stalls.longest_s:
            outcome.broken.append(f"a dead decoder's answer hung: {transcript.error} ({when})")
        else:
            outcome.lost += 1

    def _whole(self, outcome: Outcome) -> None:
        since = time.monotonic()
        self._restart_failing()
        while lacking := self._lacking():
            outcome.whole_s = time.monotonic() - since
            if outcome.whole_s > WHOLE_S_MAX + outcome.stalls.longest_s:
                outcome.broken.append(f"{lacking} {outcome.whole_s:.0f} s later")
                return
            time.sleep(0.1)

    def _restart_failing(self) -> None:
        """Do as the verdict advises for a device whose engine was killed more than once."""
        for device in self.devices:
            node = device.wait()["node"]
            (me,) = (each for each in node["members"] if each["node"] == node["me"])
            if me["untested"] and me["relapses"] > 1:
                device.stop()
                device.start()

    def _lacking(self) -> str:
        """What keeps the swarm from being whole; empty: nothing."""
        if not driver.settled(list(self.devices), len(self.devices)):
            return "not whole again"
        if idle := [device.name for device in self.devices if not driver.lots_served(device)]:
            return f"{', '.join(idle)} left out"
        ranks = group_size(self.devices[0])
        return f"a group of {ranks} in place of {self.ranks}" if 0 < ranks < self.ranks else ""

    def _check_afterwards(self, outcome: Outcome) -> None:
        """Does every device answer again, and was nothing left behind?"""
        for device in self.devices:
            transcript = transcribe(device, PROMPTS[0], self.tokens)
            outcome.answers += 1
            if transcript.text != self.texts[PROMPTS[0]]:
                outcome.broken.append(
                    f"{device.name} answers otherwise: {transcript.text or transcript.error}"
                )
        self._leaks(outcome)

    def _leaks(self, outcome: Outcome) -> None:
        """A process too many or too few; what is too much and stays so, for an engine that loads
        has files open for a while."""
        for device in self.devices:
            if len(engines := device.pids()["engine"]) != 1:
                outcome.broken.append(f"{device.name} has engines {engines}")
        since = time.monotonic()
        while (found := self._too_much()) and time.monotonic() - since < LOADING_S_MAX:
            time.sleep(0.1)
        outcome.broken += found

    def _too_much(self) -> list[str]:
        pinning = (device for device in self.devices if _stats(device).get("guest_kv_bytes"))
        found = [f"{device.name} pins KV pages though nobody asks" for device in pinning]
        parts = [
            (d, part, pid)
            for d in self.devices
            for part in ("agent", "engine")
            for pid in d.pids()[part]
        ]
        for device, part, pid in parts:
            now = _size(device, part, pid)
            first = self.first_sizes.setdefault(pid, now)
            grown = (
                now.files - first.files > FILES_MAX
                or now.threads - first.threads > THREADS_MAX
                or now.rss_bytes - first.rss_bytes > GROWTH_BYTES_MAX
            )
            if grown:
                found.append(f"{device.name}'s {part} grew from {first} to {now}")
        return found


def _size(device: LabDevice, part: str, pid: int) -> Size:
    """Without weights and prefix cache: a device that took over experts has leaked neither."""
    size, stats = Size.of(pid), _stats(device) if part == "engine" else {}
    accounted = stats.get("weights_bytes", 0) + stats.get("kv_bytes", 0)
    return replace(size, rss_bytes=size.rss_bytes - accounted)


def wait_disconnected(devices: Sequence[LabDevice]) -> None:
    """Wait until idle engines have closed the connections that they keep. Raises Failed."""
    deadline_s = time.monotonic() + 3 * KEEP_S
    while connected := [device.name for device in devices if _is_connected(device)]:
        if time.monotonic() > deadline_s:
            raise Failed(f"idle engines keep their connections: {', '.join(connected)}")
        time.sleep(1)


def _is_connected(device: LabDevice) -> bool:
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


def _stats(device: LabDevice) -> dict:
    status = device.status()
    return status["engine"]["stats"] if status else {}


def line(seed: int, disasters: Sequence[Disaster], outcome: Outcome) -> str:
    what = "; ".join(map(str, disasters))
    return (
        f"{seed:6d}  {outcome.answers:3d} answers, {outcome.lost} lost with their decoder, "
        f"{outcome.refused} refused, longest silence {outcome.silence_s:.2f} s, "
        f"whole {outcome.whole_s:.1f} s later  [{what}]"
    )


def torment(
    folder: Path,
    seeds: Iterable[int],
    model: str,
    count: int,
    tokens: int,
    pace: float = 1.0,
    key: SwarmKey | None = None,
    **sections: Section,
) -> list[tuple[int, Outcome]]:
    """Live through the schedules of these seeds; what each came to, printed as it happens.

    `pace`: of their times; `sections`: of the devices' agent.toml.
    """
    outcomes = []
    budgets = [driver.budget_mb(count, model)] * count
    with swarm_in_lab(folder, budgets, model=model, key=key, **sections) as devices:
        chaos = Chaos(devices, tokens)
        for seed in seeds:
            disasters = schedule(Random(seed), chaos.names, pace)
            outcome = chaos.run(disasters)
            outcomes.append((seed, outcome))
            print(line(seed, disasters, outcome), flush=True)
            if outcome.stalls.longest_s > STALL_S:
                print(
                    f"        the machine stood still for {outcome.stalls.longest_s:.1f} s",
                    flush=True,
                )
            for promise in outcome.broken:
                print(f"        BROKEN: {promise}", flush=True)
        wait_disconnected(devices)
    return outcomes


def report(folder: Path, seeds: range, minutes: float = 0, model: str = driver.GRANITE) -> bool:
    """Live through these schedules, or as many as begin within so many minutes, and say what came
    of them. True if every promise was kept."""
    driver.ORGANISE_S_MAX = FORMING_S_MAX
    end_s = time.monotonic() + 60 * minutes
    some: Iterable[int] = seeds
    if minutes:
        some = takewhile(lambda _seed: time.monotonic() < end_s, count(seeds.start))
    outcomes = torment(
        folder, some, model, count=5 if minutes else 3, tokens=30, key=driver.new_key()
    )
    broken = [seed for seed, outcome in outcomes if outcome.broken]
    answers = sum(outcome.answers for _seed, outcome in outcomes)
    lost = sum(outcome.lost for _seed, outcome in outcomes)
    print(
        f"{len(outcomes)} schedules, {sum(o.faults for _s, o in outcomes)} faults, "
        f"{answers} answers, {lost} lost with their decoder; "
        f"longest silence {max(o.silence_s for _s, o in outcomes):.2f} s; "
        f"slowest error {max(o.error_s for _s, o in outcomes):.2f} s (aim: {ERROR_AIM_S:g}); "
        f"promises broken in {len(broken)}: seeds {broken}"
    )
    return not broken
