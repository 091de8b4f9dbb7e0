"""Tool results reach the model in the order of their calls, whatever the protocol."""

from collections.abc import Callable, Sequence
from itertools import permutations
from random import Random

import pytest

from coeld.agent.api.openai import request as openai
from coeld.agent.api.openai.tool_results import NO_RESULT, in_call_order
from coeld.wire.requests import Call, Message
from lab.sizes import sized
from tests.harness.protocols import exchange_of

ROOMS = ("cellar", "attic", "garage")
QUESTION = {"role": "user", "content": "How warm is it?"}


def by_chat(order: Sequence[str]) -> openai.ParsedBody:
    calls = [{"id": room, "function": {"name": "read"}} for room in ROOMS]
    results = [{"role": "tool", "tool_call_id": room, "content": room} for room in order]
    turn = {"role": "assistant", "tool_calls": calls}
    return exchange_of("chat", {"messages": [QUESTION, turn, *results]}).parsed


def by_responses(order: Sequence[str]) -> openai.ParsedBody:
    calls = [
        {"type": "function_call", "call_id": r, "name": "read", "arguments": ""} for r in ROOMS
    ]
    results = [{"type": "function_call_output", "call_id": r, "output": r} for r in order]
    return exchange_of("responses", {"input": [QUESTION, *calls, *results]}).parsed


def by_anthropic(order: Sequence[str]) -> openai.ParsedBody:
    calls = [{"type": "tool_use", "id": room, "name": "read", "input": {}} for room in ROOMS]
    results = [{"type": "tool_result", "tool_use_id": room, "content": room} for room in order]
    turns = [{"role": "assistant", "content": calls}, {"role": "user", "content": results}]
    return exchange_of("anthropic", {"messages": [QUESTION, *turns]}).parsed


def by_ollama_ids(order: Sequence[str]) -> openai.ParsedBody:
    calls = [{"id": room, "function": {"name": "read"}} for room in ROOMS]
    results = [
        {"role": "tool", "tool_call_id": r, "tool_name": "read", "content": r} for r in order
    ]
    turn = {"role": "assistant", "tool_calls": calls}
    return exchange_of("ollama", {"messages": [QUESTION, turn, *results]}).parsed


def by_ollama_names(order: Sequence[str]) -> openai.ParsedBody:
    turn = {"role": "assistant", "tool_calls": [{"function": {"name": room}} for room in ROOMS]}
    results = [{"role": "tool", "tool_name": room, "content": room} for room in order]
    return exchange_of("ollama", {"messages": [QUESTION, turn, *results]}).parsed


@pytest.mark.parametrize(
    "ask", [by_chat, by_responses, by_anthropic, by_ollama_ids, by_ollama_names]
)
def test_every_order_of_arrival_gives_the_same_request(
    ask: Callable[[Sequence[str]], openai.ParsedBody],
) -> None:
    expected = ask(ROOMS)
    assert [one.content for one in expected.asks[0].messages[2:]] == [*ROOMS]
    for order in permutations(ROOMS):
        assert ask(order) == expected, order


def calls(*idents: str) -> Message:
    made = tuple(Call(id=ident, name=f"read_{ident}") for ident in idents)
    return Message(role="assistant", content=f"call {''.join(idents)}", calls=made)


def result(ident: str) -> Message:
    return Message(role="tool", content=ident, call_id=ident)


def contents(*messages: Message) -> list[str]:
    return [one.content for one in in_call_order(messages)]


USER, REPLY = Message(role="user", content="user"), Message(role="assistant", content="reply")


def test_a_missing_result_keeps_its_position_if_a_later_one_is_there() -> None:
    assert contents(calls("a", "b", "c"), result("b")) == ["call abc", NO_RESULT, "b"]


def test_a_message_between_results_follows_them() -> None:
    assert contents(calls("a", "b"), result("b"), USER, result("a"))[1:] == ["a", "b", "user"]


def test_calls_in_consecutive_messages_each_get_their_result() -> None:
    found = contents(calls("a"), calls("b"), REPLY, result("b"), result("a"))
    assert found == ["call a", "a", "call b", "reply", "b"]


def test_late_results_stay_in_their_round() -> None:
    found = in_call_order([calls("a", "b"), USER, REPLY, result("b"), result("a")])
    assert [one.name or one.content for one in found[1:]] == ["user", "reply", "read_a", "read_b"]


def test_a_result_without_a_call_takes_no_position_of_another() -> None:
    assert contents(result("x"), calls("a"), result("y"), result("a")) == ["x", "call a", "a", "y"]


def test_many_results_without_a_call_are_not_compared_with_every_call() -> None:
    class Counted(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            compared.append(other)
            return super().__eq__(other)

    compared, idents = [], [Counted(number) for number in range(200)]
    late = [message for ident in idents for message in (REPLY, result(f"x{ident}"))]
    assert len(in_call_order([calls(*idents), USER, *late])) == 402
    assert len(compared) <= len(idents)


@pytest.mark.parametrize("seed", range(sized(5, 20)))
def test_shuffled_results_with_ids_names_or_neither_find_their_calls(seed: int) -> None:
    rng, sent, expected = Random(seed), [], []
    for _ in range(3):  # each round uses the same ids again
        idents = rng.sample("abcdef", rng.randint(1, 6))
        labels = [rng.choice(({"call_id": i}, {"name": f"read_{i}"}, {})) for i in idents]
        results = [
            Message(role="tool", content=i, **label)
            for i, label in zip(idents, labels, strict=True)
        ]
        arrived = [one for one in results if not (one.call_id or one.name)]
        for labelled in (one for one in results if one.call_id or one.name):
            arrived.insert(rng.randint(0, len(arrived)), labelled)
        sent += [USER, calls(*idents), *arrived]
        paired = [Message(role="tool", content=i, call_id=i, name=f"read_{i}") for i in idents]
        expected += [USER, calls(*idents), *paired]
    assert in_call_order(sent) == tuple(expected), seed
