"""Moves this entry's waiting requests to free places, as coeld.agent.forwarding.moves decides.

To move a request, the entry asks its coordinator to *withdraw* it. The engine does so only if the
prefill has not begun, so nothing is computed twice. The attempt then ends with `Withdrawn`, and the
forwarder makes the next one at the assignment's `target`.

Members do not report that a place has become free. The entry sees that for its own requests, and
asks again now and then about those of other entries.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from coeld.agent.forwarding.chooser import ASKED_MAX, Chooser, PendingChoice
from coeld.agent.forwarding.ledger import Assignment, Ledger
from coeld.agent.forwarding.members import MemberCalls
from coeld.agent.forwarding.moves import MOVES_MAX, Waiting, better_places, in_turn
from coeld.agent.forwarding.protocol import LoadQuery, MemberLoad, Withdrawal
from coeld.ids import NodeId
from coeld.wire.fair_queue import Ticket

REVIEW_S: Final = 0.5
"""The waiting requests are reviewed at this interval."""
REPORT_S_PER_MEMBER: Final = 0.25
"""A reported load is trusted for this long for each candidate. That limits how often an entry asks
while all places are taken, whatever the size of the swarm."""


@dataclass(eq=False, slots=True)
class Movable:
    """Describes a request to the mover, over all its attempts."""

    choice: PendingChoice
    withdrawal: Withdrawal
    withdraw_here: Callable[[int], None]
    """It withdraws the answer with this trace id from this device's engine."""
    next_replica_s: Callable[[], float]
    """It returns the request's `on_next_replica_s`."""
    moves: int = 0


@dataclass(eq=False, slots=True)
class _Attempt:
    request: Movable
    ticket: Ticket
    assignment: Assignment
    since_s: float

    @property
    def is_waiting(self) -> bool:
        """An interrupted answer goes first at its coordinator, and never moves."""
        assignment = self.assignment
        return assignment.is_queued and not (assignment.target or self.ticket.has_begun)


class Mover:
    """Requests move while `run` runs."""

    def __init__(
        self,
        me: NodeId,
        members: MemberCalls,
        ledger: Ledger,
        chooser: Chooser,
        clock: Callable[[], float],
    ) -> None:
        self._me, self._members, self._ledger = me, members, ledger
        self._chooser, self._clock = chooser, clock
        self._attempts: dict[_Attempt, None] = {}
        self._added = asyncio.Event()
        self._reports: dict[NodeId, tuple[float, MemberLoad]] = {}
        """Holds the members' loads from other entries, each with the time at which it expires."""

    @contextmanager
    def following(self, request: Movable, ticket: Ticket, assignment: Assignment) -> Iterator[None]:
        attempt = _Attempt(request, ticket, assignment, self._clock())
        self._attempts[attempt] = None
        self._added.set()
        try:
            yield
        finally:
            del self._attempts[attempt]

    async def run(self) -> None:
        while await self._added.wait():
            await asyncio.sleep(REVIEW_S)
            if all(each.assignment.has_begun for each in self._attempts):
                self._added.clear()
                self._reports.clear()
                continue
            queue = in_turn(self._attempts, lambda each: each.ticket)
            for at, attempt in enumerate(queue):
                if self._is_waiting(attempt):
                    await self._review(queue[at:])

    def _is_waiting(self, attempt: _Attempt) -> bool:
        return attempt.is_waiting and attempt in self._attempts

    async def _review(self, queue: Sequence[_Attempt]) -> None:
        """Move the first request if it gains. Members are asked only if it may."""
        attempt, now_s = queue[0], self._clock()
        choice, here = attempt.request.choice, attempt.assignment.coordinator
        speeds = choice.candidates()
        hoped = dict.fromkeys(speeds.keys() - {here}, MemberLoad())
        hoped |= {node: load for node, (until_s, load) in self._reports.items() if now_s < until_s}
        if not (places := self._better_places(queue, hoped)):
            return
        query = LoadQuery(choice.model, choice.outline.searched)
        asked = {here, *self._chooser.familiar_first(places, choice.outline)[:ASKED_MAX]}
        known = await self._members.loads(map(choice.awaited, asked - {self._me}), query)
        until_s = self._clock() + REPORT_S_PER_MEMBER * len(speeds)
        for node, load in known.items():
            self._reports[node] = until_s, MemberLoad(load.requests, load.prompt_tokens)
        if self._is_waiting(attempt) and (places := self._better_places(queue, known)):
            await self._move(attempt, places[0], known[places[0]])

    def _better_places(
        self, queue: Sequence[_Attempt], known: dict[NodeId, MemberLoad]
    ) -> list[NodeId]:
        """Add what this device knows to the loads, and decide."""
        request, now_s = queue[0].request, self._clock()
        choice = request.choice
        known[self._me] = self._ledger.cached(choice.model, choice.outline.searched)
        waiting = [
            Waiting(
                each.assignment.coordinator,
                each.request.choice.outline,
                each.assignment.left_tokens,
                now_s - each.since_s,
                each.request.moves,
            )
            for each in filter(self._is_waiting, queue)
        ]
        speeds, loads = choice.candidates(), self._ledger.loads(known)
        return better_places(self._me, speeds, loads, waiting, request.next_replica_s())

    async def _move(self, attempt: _Attempt, target: NodeId, load: MemberLoad) -> None:
        request, assignment = attempt.request, attempt.assignment
        here, outline = assignment.coordinator, request.choice.outline
        request.moves += 1
        assignment.target = target
        assignment.left_tokens = outline.prompt_tokens - outline.cached_tokens(load.cached)
        if here == self._me:
            request.withdraw_here(request.withdrawal.trace_id)
        elif not await self._members.withdraw(request.choice.awaited(here), request.withdrawal):
            request.moves, assignment.target = MOVES_MAX, None
