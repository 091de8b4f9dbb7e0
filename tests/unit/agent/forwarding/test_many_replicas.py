"""An entry finds an idle replica, or a conversation's cache, among more than it asks at a time."""

import asyncio
from collections.abc import Iterable
from contextlib import ExitStack

from coeld.agent.forwarding.choice import Candidate, RequestOutline
from coeld.agent.forwarding.chooser import ASKED_MAX, Chooser, PendingChoice
from coeld.agent.forwarding.ledger import Ledger
from coeld.agent.forwarding.members import Awaited
from coeld.agent.forwarding.protocol import LoadQuery, MemberLoad

REPLICAS = [f"{number:016x}" for number in range(30)]
SPEEDS = dict.fromkeys(REPLICAS, Candidate(50_000, 100.0, lambda others: 30_000 * others))
NEW = RequestOutline(100, 100)


class Entry:
    """Chooses among replicas whose loads from other entries are `busy`."""

    def __init__(self) -> None:
        self.busy: dict[str, MemberLoad] = {}
        self.asked: list[str] = []
        self.ledger = Ledger()
        self._chooser = Chooser("f" * 16, self, self.ledger)

    async def loads(self, members: Iterable[Awaited], _query: LoadQuery) -> dict[str, MemberLoad]:
        self.asked += (nodes := [each.node for each in members])
        return {node: self.busy.get(node, MemberLoad()) for node in nodes}

    def choose(self, outline: RequestOutline = NEW) -> str:
        self.asked = []
        return asyncio.run(self._chooser.choose(PendingChoice("", outline, lambda: SPEEDS)))[0]


def test_it_asks_further_replicas_only_while_those_asked_are_busy() -> None:
    entry = Entry()
    assert (entry.choose(), len(entry.asked)) == (REPLICAS[0], ASKED_MAX)
    entry.busy = dict.fromkeys(REPLICAS[:20], MemberLoad(1))
    assert (entry.choose(), len(entry.asked)) == (REPLICAS[20], 3 * ASKED_MAX)


def test_its_own_requests_spread_evenly_with_one_round_of_questions_each() -> None:
    entry, chosen = Entry(), []
    with ExitStack() as running:
        for _ in 2 * REPLICAS:
            chosen.append(entry.choose())
            running.enter_context(entry.ledger.assigned("f" * 16, chosen[-1], 0))
            assert len(entry.asked) == ASKED_MAX
    assert chosen == 2 * REPLICAS


def test_a_conversation_returns_to_the_replica_that_has_cached_it() -> None:
    entry = Entry()
    entry.busy = dict.fromkeys(REPLICAS[:20], MemberLoad(1))
    first = entry.choose(RequestOutline(2000, 100, digest="first"))
    entry.busy = {first: MemberLoad(cached=("first",))}
    assert entry.choose(RequestOutline(2100, 100, {"first": 2050}, "second")) == first
