"""One swarm that meets faults, and what each of them cost: used by scripts/faults.

All times are virtual. The lab is fully dilated only from shortly before a fault to the end of the
answer; everything else is fast-forwarded.
"""

import math
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import pairwise, takewhile
from statistics import median

from coeld.settings.engine import EngineSettings
from coeld.store.store import Store, default_store
from coeld.wire.status import Verdict
from lab.daemons import driver
from lab.daemons.disasters import DEADLY, Disaster, Havoc
from lab.daemons.lab_swarm import LabDevice, Stalls, Transcript, transcribe
from lab.network import Clock

Lots = set[tuple[int, int]]
"""Layer and expert."""

PROMPT = "Write a long story about a lighthouse keeper and a young engineer."
TOKENS, SHORT_TOKENS = 200, 40
DILATED_AT_PIECE, AT_PIECE = 12, 20
CACHE_TOKENS = 2048
LASTS_S = 10.0
SETTLE_S_MAX = 60.0
READY_S_MAX = 120.0
"""A device that was slow is avoided for a minute."""
POLL_S = 0.1
"""A status request is work for the device."""
SILENCE_S_MAX = {"replica": 1.5, "disk": 5.0, "decoder": 1.5}
"""By what is left when a device is gone."""
NOTICING_S = EngineSettings().call_deadline_ms / 1000
"""A device that falls silent is noticed after this time, and one that is killed at once."""
DISK_PASSES = 3
"""A standby on disk goes over its weights this often: it reads them for the replay, computes with
them, and loads them to keep."""
STALL_S = 0.3
"""The machine itself stood still for longer than this: the row says so."""


@dataclass
class Row:
    fault: str
    left: str
    transcript: Transcript
    whole_s: float
    same: bool
    same_chars: int
    """How much of the text is that of the undisturbed swarm."""
    afterwards: bool
    fault_s: float
    aim_s: float | None = None
    """For the pause, in place of the usual one."""
    verdict: str = ""
    """What the owner was told shortly before the fault ended."""
    host_aim_s: float = 0.0
    """Replaces a shorter aim: the time to notice the fault, plus a multiple of `Bench.page_s`."""

    @property
    def silence_s(self) -> float:
        """The longest one that reached beyond the beginning of the fault."""
        times = [*self.transcript.at_s, self.transcript.ended_s]
        return max(
            (b - a for a, b in pairwise(times) if b > self.fault_s),
            default=0.0,
        )

    @property
    def allowed_s(self) -> float:
        if self.left == "moved":
            return 2 * self.median_s + 0.5
        return max(self.aim_s or SILENCE_S_MAX[self.left], self.host_aim_s)

    @property
    def median_s(self) -> float:
        return median(self.transcript.gaps_s or [0.0])

    @property
    def kept(self) -> bool:
        return self.same and self.afterwards and self.silence_s <= self.allowed_s

    def __str__(self) -> str:
        end = self.transcript.reason or "broken: " + self.transcript.error
        text = "same" if self.same else f"NOT THE SAME after {self.same_chars} characters ({end})"
        if self.left == "decoder" and self.same:
            text = f'same elsewhere; here an error: "{self.transcript.error[:40]}"'
        missed = ": MISSED" if self.silence_s > self.allowed_s else ""
        return (
            f"| {self.fault} | {self.left} | {self.silence_s:.2f} s (median "
            f"{self.median_s * 1e3:.0f} ms) | {self.allowed_s:.2f} s{missed} "
            f"| {self.whole_s:.1f} s | {text} "
            f"| {'all answer the same' if self.afterwards else 'NOT ALL'} | {self.verdict} |"
        )


class Acts(threading.Thread):
    """The fault, beside the answer: begins, lasts, ends; then the swarm is waited for."""

    def __init__(
        self, clock: Clock, begin: Callable[[], None], end: Callable[[], None] | None
    ) -> None:
        super().__init__(name="acts")
        self._clock, self._begin, self._end = clock, begin, end
        self.began_s = 0.0
        self.whole_s = 0.0
        self.error: Exception | None = None
        self.settle: Callable[[], float] = lambda: 0.0
        self.read_verdict: Callable[[], str] = str
        self.verdict = ""

    def run(self) -> None:
        self.began_s = self._clock.now()
        try:
            self._begin()
            if self._end is not None:
                self._clock.sleep(self.began_s + LASTS_S - self._clock.now())
                self.verdict = self.read_verdict()
                self._end()
            self.whole_s = self.settle()
            self.verdict = self.verdict or self.read_verdict()
        except Exception as exc:  # it belongs to whoever joins this thread
            self.error = exc


class Bench:
    """One swarm that meets one fault after the other."""

    def __init__(self, devices: Sequence[LabDevice], tokens: int = TOKENS) -> None:
        self.devices, self.tokens = list(devices), tokens
        self.asker, self.lab = devices[0], devices[0].lab
        self.havoc = Havoc(devices)
        self.settle()
        self.use_prompt(PROMPT)
        self.short = transcribe(self.asker, PROMPT, SHORT_TOKENS).text

    def use_prompt(self, prompt: str) -> None:
        """For the following rows. Raises driver.Failed."""
        undisturbed = transcribe(self.asker, prompt, self.tokens)
        if not undisturbed.reason:
            raise driver.Failed(f"the undisturbed swarm did not answer: {undisturbed.error}")
        self.prompt, self.text = prompt, undisturbed.text

    def page_s(self) -> float:
        """Measure the time to answer an uncached prompt of about one page with one token. A
        failover here connects too, and replays half a page on at least half of the devices."""
        with self.lab.dilated(self.lab.dilation):
            fresh = transcribe(self.asker, PROMPT, 1, cached=False)
        return fresh.ended_s - fresh.began_s

    def wait(self, check: Callable[[], object], what: str, timeout_s: float = SETTLE_S_MAX) -> None:
        """Until `check` is true. Raises driver.Failed when that takes too long."""
        end_s = self.asker.now() + timeout_s
        while not check():
            if self.asker.now() > end_s:
                raise driver.Failed(f"it did not happen within {timeout_s:.0f} s that {what}")
            self.asker.sleep(POLL_S)

    @property
    def present(self) -> list[LabDevice]:
        return [device for device in self.devices if device.up]

    def settle(self) -> float:
        """Seconds until those that run know each other and agree on who serves what."""
        present = self.present
        return driver.wait_settled(list(present), len(present), self.asker.now())

    def verdict(self) -> str:
        """Returns the headline of the asked device, or of another if that one is down."""
        status = next(filter(None, (device.status() for device in self.present)), None)
        return Verdict(**status["verdict"]).headline if status else "no device runs"

    def wait_ready(self) -> None:
        """Until no device reports anything wrong. Raises driver.Failed."""

        def is_ready(device: LabDevice) -> bool:
            return (status := device.status()) is not None and status["verdict"]["state"] == "ready"

        self.wait(lambda: all(map(is_ready, self.devices)), "all verdicts are ready", READY_S_MAX)

    def owner(self) -> LabDevice:
        """Returns the peer that the asked device can spare least: it coordinates, or alone holds
        most, or else is called most. Raises driver.Failed when it needs nobody."""
        names = self._nodes()
        before = self._calls()
        coordinator = driver.coordinator_of(self.asker, self.present)
        if coordinator is not self.asker:
            return coordinator
        after = self._calls()

        def dear(device: LabDevice) -> tuple[int, int]:
            me = names[device.name]
            return self.alone(device), after.get(me, 0) - before.get(me, 0)

        dearest = max(self.present[1:], key=dear)
        if dear(dearest) == (0, 0):
            raise driver.Failed(
                "the asked device calls nobody: a fault elsewhere would show nothing"
            )
        return dearest

    def alone(self, device: LabDevice) -> int:
        """How many lots this device alone serves."""
        mine, rest = self._served(device)
        return len(mine - rest)

    def _served(self, device: LabDevice) -> tuple[Lots, Lots]:
        """The lots that a device serves, and those that the others do."""
        owners = self.asker.status()["node"]["owners"]
        me = self._nodes()[device.name]
        mine: Lots = set()
        rest: Lots = set()
        for name, runs in owners.items():
            lots = {(layer, first + n) for layer, first, count in runs for n in range(count)}
            (mine if name == me else rest).update(lots)
        return mine, rest

    def rest(self) -> None:
        """Until the layout stands and every device has loaded its share and its standby."""

        def loaded() -> bool:
            members = self.asker.status()["node"]["members"]
            return all(member["claimed"] == member["serving"] for member in members)

        driver.wait_quiet(self.present)
        self.wait(loaded, "all devices have loaded their share", 120.0)

    def _nodes(self) -> dict[str, str]:
        return {m["name"]: m["node"] for m in self.asker.status()["node"]["members"]}

    def _calls(self) -> dict[str, int]:
        peers = self.asker.status()["engine"]["stats"]["peers"]
        return {name: stats["calls"] for name, stats in peers.items()}

    def row(
        self,
        fault: str,
        left: str,
        begin: Callable[[], None],
        end: Callable[[], None] | None = None,
        aim_s: float | None = None,
        host_aim_s: float = 0.0,
    ) -> Row:
        """One answer with the fault in it. Prints the row. Raises driver.Failed when the fault did
        not happen, or when the swarm did not become whole again."""
        acts = Acts(self.lab.clock, begin, end)
        acts.settle, acts.read_verdict = self.settle, self.verdict

        def then(pieces: int) -> None:
            if pieces == DILATED_AT_PIECE:
                measuring.enter_context(self.lab.dilated(self.lab.dilation))
            if pieces == AT_PIECE:
                acts.start()

        with Stalls() as stalls, ExitStack() as measuring:
            transcript = transcribe(self.asker, self.prompt, self.tokens, then)
        if len(transcript.at_s) < AT_PIECE:
            raise driver.Failed(f"{fault}: the answer ended before the fault: {transcript.error}")
        acts.join()
        if acts.error is not None:
            raise driver.Failed(f"{fault}: {acts.error}") from acts.error
        same = transcript.text == self.text and bool(transcript.reason)
        at = same_chars(transcript.text, self.text)
        if left == "decoder":
            retry = transcribe(self.devices[1], self.prompt, self.tokens)
            # A forwarded answer outlives the asked device's engine.
            same = (same or not transcript.reason) and retry.text == self.text
            if retry.error:
                print(f"asked again elsewhere: {retry.error}", file=sys.stderr, flush=True)
        afterwards = all(
            transcribe(d, PROMPT, SHORT_TOKENS).text == self.short for d in self.present
        )
        row = Row(fault, left, transcript, acts.whole_s, same, at, afterwards, acts.began_s, aim_s)
        row.verdict, row.host_aim_s = acts.verdict, host_aim_s
        if (stall_s := stalls.longest_s / self.lab.dilation) > STALL_S:
            row.fault += f" (the machine stood still for {stall_s:.1f} s)"
        print(row, flush=True)
        if self.present == self.devices:
            self.wait_ready()
        return row

    def lasting(self, kind: str, victim: str, other: str = "") -> Disaster:
        return Disaster(kind, victim, other, 0.0, LASTS_S)

    def disaster(
        self,
        fault: str,
        left: str,
        kind: str,
        victim: str,
        other: str = "",
        aim_s: float | None = None,
    ) -> Row:
        what = self.lasting(kind, victim, other)
        begin, end = partial(self.havoc.begin, what), partial(self.havoc.end, what)
        noticing_s = 0.0 if kind in DEADLY else NOTICING_S
        passes = DISK_PASSES if left == "disk" else 1
        host_aim_s = 0.0 if left == "decoder" else noticing_s + passes * self.page_s()
        return self.row(fault, left, begin, end, aim_s, host_aim_s)


def same_chars(one: str, other: str) -> int:
    return sum(takewhile(bool, map(str.__eq__, one, other)))


def budget_mb(share: float, model: str) -> int:
    """Megabytes for the trunk and that share of all experts, rounded up to a layer, with the KV
    caches of three devices that ask: copies come after them."""
    manifest = Store(default_store()).manifest(model)
    demand = manifest.demand()
    layers = math.ceil(manifest.shape.layers * share)
    weights = demand.trunk_bytes + layers * manifest.shape.experts * demand.lot_bytes
    further_caches = max(0, 3 * layers / demand.layers - 1)  # its own is not part of the budget
    return math.ceil((weights + further_caches * demand.kv_bytes_per_token * CACHE_TOKENS) / 1e6)
