"""Tracks the requests that this device coordinates or has forwarded, and what it has cached."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from coeld.agent.forwarding.protocol import MemberLoad
from coeld.ids import ModelHash, NodeId
from coeld.wire.requests import Admitted, DecodeProgress, PromptProgress

PREFIXES_MAX: Final = 256
"""This many prompts are assumed to be cached. A wrong guess only makes a choice worse."""


@dataclass(eq=False, slots=True)
class Assignment:
    """Describes one request at its coordinator. Pass it every event."""

    entry: NodeId
    coordinator: NodeId
    left_tokens: int
    """So many tokens of its prompt have yet to be computed."""
    prefixes: tuple[tuple[ModelHash, str], ...] = ()
    """This device computes the prefixes with these models and digests for it."""
    is_queued: bool = False
    """The coordinator has admitted it, and its prefill has not begun."""
    has_begun: bool = False
    target: NodeId | None = None
    """It is being withdrawn from its coordinator, and counts as a request of this member."""
    _prompt_tokens: int = 0

    def take(self, event: object) -> None:
        match event:
            case Admitted(prompt_tokens):
                self._prompt_tokens, self.is_queued = prompt_tokens, True
            case PromptProgress(processed_tokens, int()):
                self.is_queued, self.has_begun, self.target = False, True, None
                self.left_tokens = max(0, self._prompt_tokens - processed_tokens)
            case DecodeProgress():
                self.left_tokens = 0


class Ledger:
    """Counts the requests of all models together, since they share the processor."""

    def __init__(self) -> None:
        self._assignments: list[Assignment] = []
        self._cached: dict[tuple[ModelHash, str], None] = {}

    @contextmanager
    def assigned(
        self,
        entry: NodeId,
        coordinator: NodeId,
        tokens: int,
        prefixes: Iterable[tuple[ModelHash, str]] = (),
    ) -> Iterator[Assignment]:
        """The `prefixes` count as cached meanwhile, and afterwards if the request has begun."""
        assignment = Assignment(entry, coordinator, tokens, (*prefixes,))
        self._assignments.append(assignment)
        try:
            yield assignment
        finally:
            self._assignments.remove(assignment)
            if assignment.has_begun:
                self._keep(assignment.prefixes)

    def load(self, coordinator: NodeId, known: MemberLoad, without: str = "") -> MemberLoad:
        """Add the requests at this coordinator to `known`, but not those of the entry `without`."""
        return self.loads({coordinator: known}, without)[coordinator]

    def loads(
        self, known: Mapping[NodeId, MemberLoad], without: str = ""
    ) -> dict[NodeId, MemberLoad]:
        """Do the same for several coordinators."""
        loads = dict(known)
        for each in self._assignments:
            node = each.target or each.coordinator
            if each.entry != without and (load := loads.get(node)):
                tokens = load.prompt_tokens + each.left_tokens
                loads[node] = MemberLoad(load.requests + 1, tokens, load.cached)
        return loads

    def cached(self, model: ModelHash, digests: Iterable[str]) -> MemberLoad:
        coming = {prefix for each in self._assignments for prefix in each.prefixes}
        found = (d for d in digests if (model, d) in self._cached or (model, d) in coming)
        return MemberLoad(cached=tuple(found))

    def _keep(self, prefixes: Iterable[tuple[ModelHash, str]]) -> None:
        for prefix in prefixes:
            self._cached.pop(prefix, None)
            self._cached[prefix] = None
        while len(self._cached) > PREFIXES_MAX:
            del self._cached[next(iter(self._cached))]
