"""Five devices of an encrypted swarm live as in a household, only with far more bad luck.

In each round something happens in the middle of an answer: a fault, or a device leaves or is
removed, and joins again. When the swarm is whole another question is asked, and all rest. Every
question has to get the text of the undisturbed swarm, or a refusal that says why; and processes
that live all the time have at most 2 % more memory and handles in the last quarter than in the
second (the least of each: what comes and goes with routes is no leak). No log may hold a traceback.
At the end the devices are stopped and timed: each must exit with 0 and leave no process behind.
Exit status 1 if that is not so.
"""

import argparse
import json
import os
import signal
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from threading import Event
from typing import NamedTuple

from benchmarks.faults.faults import scratch
from coeld.host.memory import anonymous_bytes
from lab.daemons import driver
from lab.daemons.chaos import wait_disconnected
from lab.daemons.disasters import DEADLY, LOCAL, Disaster, Havoc
from lab.daemons.household import PATIENCE_S, HomeDevice, household, settle, unite
from lab.daemons.lab_swarm import Size, Transcript, transcribe
from lab.network import missing

DEVICES = 5
PROMPTS = ("Why is the sky blue?", "Name three colours.", "How do I boil an egg?")
TOKENS = 24
ROUND_S = 45.0
REST_S = 10.0
"""At least, before sizes are taken."""
HAPPENINGS = (*LOCAL, "loss", "leave", "leave", "remove")
FLAT = 1.02
LONG_RESTS = 3 / 8, 1.0
"""At these fractions of the run, one in each quarter that is compared, kept connections expire."""
SITECUSTOMIZE = """
import sys

if sys.version_info < (3, 12):  # 3.12 would never free these strings
    [sys.intern(str(number)) for number in range(45_000)]
"""


class Held(NamedTuple):
    """By one process."""

    memory_mb: float
    """Without pages of files, which the kernel takes and gives; of an engine, without the weights
    and caches that it accounts for: they move."""
    handles: int


class Soak:
    """The last device is the one that is killed, the one before it leaves: so the processes of the
    others grow old."""

    def __init__(self, devices: list[HomeDevice], rng: Random) -> None:
        self._devices, self._rng = devices, rng
        self._texts = {prompt: transcribe(devices[0], prompt, TOKENS).text for prompt in PROMPTS}
        for device in devices:
            warm_up(device)
        self.questions: Counter[str] = Counter()
        self.held: defaultdict[tuple[str, int], list[Held]] = defaultdict(list)
        """After each round, by name and pid."""

    def live(self, what: str) -> str:
        """One round, but for its rest; what came of it."""
        asked, other = self._rng.sample(self._devices[:-2], 2)
        prompt, begun = self._rng.choice(PROMPTS), Event()
        with ThreadPoolExecutor(1) as beside:
            transcript = beside.submit(
                transcribe, asked, prompt, TOKENS, lambda _pieces: begun.set()
            )
            transcript.add_done_callback(lambda _: begun.set())
            begun.wait()
            if what in ("leave", "remove"):
                self._go_and_come(self._devices[-2], other, removed=what == "remove")
            else:
                self._fault(what, self._devices[-1] if what in DEADLY else other, asked)
        settle(self._devices)
        after = transcribe(self._rng.choice(self._devices), prompt, TOKENS)
        return ", then ".join(self._judge(each, prompt) for each in (transcript.result(), after))

    def _go_and_come(self, device: HomeDevice, inviter: HomeDevice, removed: bool) -> None:
        if removed:
            inviter.coeld("remove", device.name)
        device.coeld("leave")
        device.wait(lambda status: not status["network"]["encrypted"])
        settle([each for each in self._devices if each is not device])
        device.join(inviter)

    def _fault(self, kind: str, victim: HomeDevice, other: HomeDevice) -> None:
        disaster = Disaster(kind, victim.name, other.name, 0.0, self._rng.uniform(0.5, 6.0))
        havoc = Havoc(self._devices)
        havoc.begin(disaster)
        time.sleep(disaster.lasts_s)
        havoc.end(disaster)

    def _judge(self, transcript: Transcript, prompt: str) -> str:
        if transcript.reason:
            verdict = "answered" if transcript.text == self._texts[prompt] else "WRONG"
        else:
            verdict = (
                "refused" if transcript.refused and '"message"' in transcript.error else "LOST"
            )
        self.questions[verdict] += 1
        return (
            verdict
            if verdict == "answered"
            else f"{verdict} ({transcript.error or transcript.text})"
        )

    def measure(self) -> None:
        for device in self._devices:
            status = device.wait(lambda status: status["engine"]["stats"])
            stats = status["engine"]["stats"]
            moving = sum(stats[f"{what}_bytes"] for what in ("weights", "kv", "guest_kv"))
            for part, apart_bytes in (("agent", 0), ("engine", moving - stats["mapped_bytes"])):
                pid = status[part]["pid"]
                held = Held((anonymous_bytes(pid) - apart_bytes) / 1e6, handles(pid))
                self.held[f"{device.name} {part}", pid].append(held)


def presize_interned_strings(folder: Path) -> None:
    """Make later processes start with CPython's table of interned strings at its final size.

    pathlib interns the parts of each path. That uses up the table's free entries after about
    40 minutes, and it then grows by 0.96 MB, once. That alone is 1.9 % of an agent.
    """
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "sitecustomize.py").write_text(SITECUSTOMIZE)
    paths = str(folder.absolute()), os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))


def warm_up(device: HomeDevice) -> None:
    """Load what a device loads at its first answers. It must coordinate the second itself, because
    a request with an integer beyond 64 bits cannot be forwarded. Raises driver.Failed."""
    transcribe(device, PROMPTS[0], TOKENS)
    local = {"chat_template_kwargs": {"unused": 2**64}}
    *_, last = driver.stream(device.socket, PROMPTS[0], TOKENS, **local)
    if last["usage"]["x_coeld"]["coordinator"] != device.name:
        raise driver.Failed(f"{device.name} has not coordinated its first answer")


def handles(pid: int) -> int:
    """The minimum of a few counts: the connection that just read the status may still be open."""
    counts = []
    for _ in range(5):
        time.sleep(0.05)
        counts.append(Size.of(pid).files)
    return min(counts)


def happenings(rng: Random) -> Iterator[str]:
    """All of them, again and again in another order."""
    while True:
        yield from rng.sample(HAPPENINGS, len(HAPPENINGS))


def is_flat(name: str, held: Sequence[Held]) -> bool:
    """Prints its row."""
    quarter = max(1, len(held) // 4)
    early, late = held[: 2 * quarter][-quarter:], held[-quarter:]
    floors = (map(min, zip(*some, strict=True)) for some in (early, late))
    pairs = list(zip(*floors, strict=True))
    flat = all(after <= FLAT * before for before, after in pairs)
    cells = " | ".join(f"{before:.4g} to {after:.4g}" for before, after in pairs)
    print(f"| {name} | {cells} | {'flat' if flat else 'GROWS'} |")
    return flat


def report(soak: Soak) -> bool:
    """Whether all promises were kept."""
    rounds = max(map(len, soak.held.values()))
    print("\n| process | memory, MB | handles | |\n|---|---|---|---|")
    flat = [is_flat(name, held) for (name, _), held in soak.held.items() if len(held) == rounds]
    questions = ", ".join(f"{count} {verdict}" for verdict, count in soak.questions.items())
    print(f"\n{rounds} rounds; questions: {questions}")
    return all(flat) and soak.questions.keys() <= {"answered", "refused"}


def stop(what: str, devices: Sequence[HomeDevice]) -> bool:
    """Sends them SIGTERM at once, prints the row, and returns whether they ended cleanly."""
    began_s = time.monotonic()
    for device in devices:
        device.terminate()
    while any(device.up for device in devices) and time.monotonic() - began_s < PATIENCE_S:
        time.sleep(0.01)
    took_s = time.monotonic() - began_s
    is_clean = all(
        each.process and each.process.poll() == 0 and not each.lab.pids(each.name)
        for each in devices
    )
    print(f"| {what} | {took_s:.2f} s | {'clean' if is_clean else 'NOT CLEAN'} |", flush=True)
    return is_clean


def shut_down(devices: Sequence[HomeDevice]) -> bool:
    """Whether all stops were clean. The time to hand over comes on top of a stop's 2 s."""
    first, *rest = devices
    print("\n| stopped | until the processes have ended | |\n|---|---|---|")
    is_clean = stop("one device, which hands its share over", [first])
    is_clean &= stop("all others at once", rest)
    first.start()
    first.wait(lambda status: status["engine"]["model"])
    return stop("a device that is alone", [first]) and is_clean


def run(folder: Path, minutes: float, rng: Random) -> bool:
    """Raises driver.Failed."""
    presize_interned_strings(folder / "site")
    with household(folder, [driver.budget_mb(DEVICES - 1)] * DEVICES) as devices:
        unite(devices)
        soak, began_s = Soak(devices, rng), time.monotonic()
        long_rests_s = [began_s + 60 * minutes * fraction for fraction in LONG_RESTS]
        for what in happenings(rng):
            round_s = time.monotonic()
            print(f"{(round_s - began_s) / 60:5.1f} min  {what}: {soak.live(what)}", flush=True)
            time.sleep(max(REST_S, round_s + ROUND_S - time.monotonic()))
            if time.monotonic() >= long_rests_s[0]:
                del long_rests_s[0]
                wait_disconnected(devices)
            soak.measure()
            (folder / "held.json").write_text(json.dumps([*soak.held.items()]))
            if not long_rests_s:
                break
        stopped = shut_down(devices)
    crashed = [log for log in folder.glob("*/log.txt") if "Traceback" in log.read_text()]
    for log in crashed:
        print(f"A TRACEBACK in {log} (--keep keeps it)")
    return report(soak) and stopped and not crashed


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--keep", type=Path, help="a folder for logs and sizes that stays")
    arguments = parser.parse_args()
    if reason := missing():
        print(f"{reason}.", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the lab is taken down
    try:
        with scratch(arguments.keep) as folder:
            return int(not run(folder, arguments.minutes, Random(arguments.seed)))
    except driver.Failed as exc:
        print(exc, file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
