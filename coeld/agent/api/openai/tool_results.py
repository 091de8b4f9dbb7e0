"""Pairs tool results with their calls, for every protocol. Pure.

Many chat templates show no call ids, so a model can pair them only by position. Clients that run
calls concurrently send the results in the order in which they finish.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, count
from typing import Final

from msgspec.structs import replace

from coeld.wire.requests import Call, Message

NO_RESULT: Final = "[This call has returned no result.]"
"""Keeps the position of a missing result, so that the next one is not taken for it."""


@dataclass(slots=True)
class _Pair:
    position: int
    call: Call
    result: Message | None = None

    def message(self) -> Message:
        result = self.result or Message(role="tool", content=NO_RESULT)
        return replace(result, call_id=self.call.id, name=self.call.name)


class _OpenCalls:
    """Finds the calls of one round for their results, each in constant time."""

    def __init__(self, pairs: Iterable[_Pair] = ()) -> None:
        self._by_id = defaultdict[str, deque[_Pair]](deque)
        self._by_name = defaultdict[str, deque[_Pair]](deque)
        self._all = deque(pairs)
        for pair in self._all:
            self._by_id[pair.call.id].append(pair)
            self._by_name[pair.call.name].append(pair)

    def match(self, results: list[Message]) -> tuple[list[_Pair], list[Message]]:
        """Assigns results by id, then by name, then by position. Returns the calls that have got
        one, in their order, and the results that fit no call."""
        matched: list[_Pair] = []

        def assign(result: Message, candidates: deque[_Pair] | None) -> bool:
            while candidates:
                if (pair := candidates.popleft()).result is None:
                    pair.result = result
                    matched.append(pair)
                    return True
            return False

        results = [one for one in results if not assign(one, self._by_id.get(one.call_id))]
        results = [one for one in results if not assign(one, self._by_name.get(one.name))]
        results = [one for one in results if one.call_id or one.name or not assign(one, self._all)]
        return sorted(matched, key=lambda pair: pair.position), results


def in_call_order(messages: Sequence[Message]) -> tuple[Message, ...]:
    """Returns the conversation with each round's results in the order of their calls, and with the
    id and name of their call. A result never moves into another round. One whose call is in an
    earlier round, or was trimmed from the history, follows the others."""
    ordered: list[Message] = []
    open_calls, positions = _OpenCalls(), count()
    for turns, replies in _rounds(messages):
        pairs = [[_Pair(next(positions), call) for call in turn.calls] for turn in turns]
        if any(pairs):
            open_calls = _OpenCalls(chain.from_iterable(pairs))
        matched, unmatched = open_calls.match([one for one in replies if one.role == "tool"])
        late = [] if any(pairs) else [pair.message() for pair in matched]
        results: list[Message] = []
        for turn, own in zip(turns, pairs, strict=True):
            if own:
                ordered += results
                results = _results(own)
            ordered.append(turn)
        first = next((at for at, one in enumerate(replies) if one.role == "tool"), len(replies))
        others = [one for one in replies[first:] if one.role != "tool"]
        ordered += [*replies[:first], *results, *late, *unmatched, *others]
    return tuple(ordered)


def _rounds(messages: Sequence[Message]) -> Iterator[tuple[list[Message], list[Message]]]:
    """Yields consecutive assistant messages, and all that follows until the next one."""
    turns: list[Message] = []
    replies: list[Message] = []
    for message in messages:
        if message.role == "assistant" and replies:
            yield turns, replies
            turns, replies = [], []
        (turns if message.role == "assistant" else replies).append(message)
    yield turns, replies


def _results(pairs: list[_Pair]) -> list[Message]:
    """Returns one message for each call, up to the last that has a result."""
    stop = max((at + 1 for at, pair in enumerate(pairs) if pair.result), default=0)
    return [pair.message() for pair in pairs[:stop]]
