"""Chooses the member for a request, among the candidates for its model.

Other members are asked for their load only if their answers could change the choice. So a request
that stays here, or that goes to the one coordinator of a group, waits for nobody. Gossiped
loads would be stale, and would wake every device for every request.

Of many replicas, those that have had this conversation are asked first. Further ones are asked only
while the best so far is busy, and only if this device has given them no request.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from coeld.agent.forwarding.choice import Candidate, RequestOutline, by_finish
from coeld.agent.forwarding.ledger import PREFIXES_MAX, Ledger
from coeld.agent.forwarding.members import Awaited, MemberCalls
from coeld.agent.forwarding.protocol import LoadQuery, MemberLoad
from coeld.ids import ModelHash, NodeId

ASKED_MAX: Final = 8
"""This many members are asked for their load at a time."""


@dataclass(frozen=True, slots=True)
class PendingChoice:
    model: ModelHash
    outline: RequestOutline
    candidates: Callable[[], Mapping[NodeId, Candidate]]
    awaited: Callable[[NodeId], Awaited] = Awaited


class Chooser:
    def __init__(self, me: NodeId, members: MemberCalls, ledger: Ledger) -> None:
        self._me, self._members, self._ledger = me, members, ledger
        self._asking = asyncio.Lock()
        """Requests ask for loads one after the other. Each then reuses the connections of the last,
        and skips the members that it has taken or found stuck."""
        self._sent_to: dict[str, NodeId] = {}
        """This maps the digests of recent prompts to the members that were chosen for them."""

    async def choose(self, choice: PendingChoice) -> tuple[NodeId | None, int]:
        """Return the member, if any, and how many tokens it will have to compute. The caller must
        assign the request before it awaits anything, so that the next choice counts it."""
        outline = choice.outline
        loads, ahead = self._at_best(choice, choice.candidates())
        if ahead:
            async with self._asking:
                loads, ahead = self._at_best(choice, speeds := choice.candidates())
                if ahead:
                    loads = await self._asked(choice, speeds, ahead)
        node, load = next(iter(loads.items()), (None, MemberLoad()))
        if node:
            self.remember(node, outline.kept)
        return node, outline.prompt_tokens - outline.cached_tokens(load.cached)

    async def _asked(
        self, choice: PendingChoice, speeds: Mapping[NodeId, Candidate], ahead: list[NodeId]
    ) -> dict[NodeId, MemberLoad]:
        """Ask some of the members that may be `ahead` of this one, and rank those that answer."""
        query = LoadQuery(choice.model, choice.outline.searched)
        ahead = self.familiar_first(ahead, choice.outline)
        known: dict[NodeId, MemberLoad] = {}
        while True:
            known |= await self._members.loads(map(choice.awaited, ahead[:ASKED_MAX]), query)
            loads = self._ranked(choice, speeds, known)
            rest = ahead[ASKED_MAX:]
            ahead = [node for node in rest if not self._ledger.load(node, MemberLoad()).requests]
            if not ahead or (loads and not next(iter(loads.values())).requests):
                return loads

    def familiar_first(self, nodes: Iterable[NodeId], outline: RequestOutline) -> list[NodeId]:
        """Put the members first that were sent earlier parts of this prompt."""
        familiar = {self._sent_to.get(digest) for digest in outline.searched}
        return sorted(nodes, key=lambda node: node not in familiar)

    def remember(self, node: NodeId, digests: Iterable[str]) -> None:
        for digest in digests:
            self._sent_to.pop(digest, None)
            self._sent_to[digest] = node
        while len(self._sent_to) > PREFIXES_MAX:
            del self._sent_to[next(iter(self._sent_to))]

    def _at_best(
        self, choice: PendingChoice, speeds: Mapping[NodeId, Candidate]
    ) -> tuple[dict[NodeId, MemberLoad], list[NodeId]]:
        """Rank the members as if the others were idle, and return those ahead of this one."""
        idle = MemberLoad(cached=tuple(choice.outline.earlier))
        loads = self._ranked(choice, speeds, dict.fromkeys(speeds, idle))
        return loads, [*takewhile(self._me.__ne__, loads)] if len(loads) > 1 else []

    def _ranked(
        self,
        choice: PendingChoice,
        speeds: Mapping[NodeId, Candidate],
        known: dict[NodeId, MemberLoad],
    ) -> dict[NodeId, MemberLoad]:
        """Add what this device knows to the loads, and put the first to finish first."""
        if self._me in speeds:
            known[self._me] = self._ledger.cached(choice.model, choice.outline.searched)
        loads = self._ledger.loads(known)
        return {node: loads[node] for node in by_finish(self._me, speeds, loads, choice.outline)}
