"""Days in the life of 16 boards: users come and go, boards reboot, and the power fails once."""

from collections.abc import Iterable, Iterator
from random import Random
from typing import NamedTuple

from coeld.agent.forwarding.choice import RequestOutline
from coeld.sizing.facts import ModelDemand
from lab.simulation.hidden_truth import shared_searches
from lab.simulation.simulated import Device
from lab.simulation.users import Crowd, Question, boards

MINUTE_S, HOUR_S, DAY_S = 60, 3600, 86_400
BOARDS, STEP_S = 16, 2.0
ENTRIES = range(4)
"""Users ask these boards, which reboot like the others."""
CHAT = RequestOutline(prompt_tokens=256, answer_tokens=256)
PAUSE_S = 120
"""A user reads and types for this long between two questions, on average."""
VISITS = (8, 1, 2), (10, 12, 24), (11, 2, 4), (14, 0, 1), (19, 3, 8), (22, 0, 0)
"""From about this hour of each day, there are between this few and this many users."""
REBOOT_EVERY_S, REBOOT_S = (2 * HOUR_S, 6 * HOUR_S), MINUTE_S
POWER_CUT_AT_S, POWER_CUT_S, BOOT_S = 20.5 * HOUR_S, 10 * MINUTE_S, (20, 50)
AFTERMATH_S = 15 * MINUTE_S
"""What is read within this time of a fault counts as its cost."""


class Happening(NamedTuple):
    at_s: float
    kind: str
    """This is "users", "reboot" or "power cut"."""
    number: int = 0
    """This counts the users, or names the board."""


def happenings(seed: int, days: int) -> list[Happening]:
    """The power fails on the first evening, and no board reboots near that time. More days only
    add to those before them."""
    found = [Happening(POWER_CUT_AT_S, "power cut")]
    visits, reboots = Random(f"visits/{seed}"), Random(f"reboots/{seed}")
    for day in range(days):
        for hour, fewest, most in VISITS:
            at_s = day * DAY_S + (hour + visits.uniform(-0.25, 0.25)) * HOUR_S
            found.append(Happening(at_s, "users", visits.randint(fewest, most)))
    at_s = 0.0
    while (at_s := at_s + reboots.uniform(*REBOOT_EVERY_S)) < days * DAY_S:
        if abs(at_s - POWER_CUT_AT_S) > POWER_CUT_S + AFTERMATH_S:
            found.append(Happening(at_s, "reboot", reboots.randrange(BOARDS)))
    return sorted(found)


class Cost(NamedTuple):
    read_bytes: int = 0
    layouts: int = 0

    def since(self, before: "Cost") -> "Cost":
        return Cost(self.read_bytes - before.read_bytes, self.layouts - before.layouts)


class Day(NamedTuple):
    usual: Cost
    """This has the reboots and the changes of load, but not the power cut."""
    reboots: list[Cost]
    power_cut: Cost
    answered: int
    failed: int
    """The entries of these questions have gone."""
    tokens_per_s: float
    stalled_s: float
    """No question has stood still for longer in all, except after the power cut."""
    stalled_after_cut_s: float
    left_over: int
    """This counts the open questions and the burst replicas at midnight."""


class Site(Crowd):
    """The boards have started ten minutes before the first day."""

    def __init__(self, demand: ModelDemand, seed: int) -> None:
        super().__init__(boards(f"{BOARDS}xraspberry-pi-5"), demand, seed=seed, step_s=STEP_S)
        self.began = self.begin(10 * MINUTE_S).now
        self._reboots: list[Cost] = []
        self._power_cut = Cost()

    def day(self, events: Iterable[Happening], ends_s: float) -> Day:
        """Live until `ends_s` after the beginning of the first day."""
        tally, before = self.tally, self._cost()
        tally.ended, tally.tokens, tally.asking_s = [], 0.0, 0.0
        self._reboots, self._power_cut = [], Cost()
        for event in events:
            self.serve(self.began + event.at_s - self.now)
            self._happen(event)
        self.serve(self.began + ends_s - self.now)
        failed = sum(each.has_failed for each in tally.ended)
        return Day(
            self._cost().since(before).since(self._power_cut),
            self._reboots,
            self._power_cut,
            answered=len(tally.ended) - failed,
            failed=failed,
            tokens_per_s=tally.tokens / tally.asking_s,
            stalled_s=self._longest_stall_s(after_cut=False),
            stalled_after_cut_s=self._longest_stall_s(after_cut=True),
            left_over=len(self.questions) + len(self.burst_replicas()),
        )

    def _boot(self, device: Device) -> None:
        """A daemon's heartbeats bring it all records within a second, but these are far rarer."""
        self.start(device)
        self.after(1, self.acquaint)

    def _happen(self, event: Happening) -> None:
        before = self._cost()

        def count_power_cut() -> None:
            self._power_cut = self._cost().since(before)

        if event.kind == "users":
            self.keep_asking(event.number, CHAT, PAUSE_S, ENTRIES)
        elif event.kind == "reboot":
            self.crash(device := self.device(event.number))
            self.after(REBOOT_S, self._boot, device)
            self.after(AFTERMATH_S, lambda: self._reboots.append(self._cost().since(before)))
        else:
            for device in self.up():
                self.crash(device, noticed=False)
                self.after(POWER_CUT_S + self.rng.uniform(*BOOT_S), self._boot, device)
            self.after(POWER_CUT_S + AFTERMATH_S, count_power_cut)

    def _cost(self) -> Cost:
        return Cost(self.tally.read_bytes, len(self.tally.layouts))

    def _longest_stall_s(self, after_cut: bool) -> float:
        def follows_cut(question: Question) -> bool:
            return 0 <= question.asked_at - self.began - POWER_CUT_AT_S < POWER_CUT_S + AFTERMATH_S

        ended = self.tally.ended
        return max((q.stalled_s for q in ended if follows_cut(q) == after_cut), default=0.0)


def live(demand: ModelDemand, seed: int = 0, days: int = 7) -> Iterator[Day]:
    with shared_searches():
        site, events = Site(demand, seed), happenings(seed, days)
        for day in range(days):
            today = (each for each in events if each.at_s // DAY_S == day)
            yield site.day(today, (day + 1) * DAY_S)
