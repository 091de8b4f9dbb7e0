"""Which targets of an alias a request tries, and what its client gets. The residency is real."""

import asyncio
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coeld.agent.catalogue.target_choice import Answers, TargetChoice
from coeld.agent.support.node_watch import NodeWatch
from coeld.errors import (
    BadRequest,
    CoeldError,
    ContextTooLong,
    EngineGone,
    NotCovered,
    Overloaded,
)
from coeld.swarm.deployment.target_speeds import SpeedPredictor
from coeld.swarm.events import SharedTableChanged, StoreListed
from coeld.swarm.models.fallbacks import Fallbacks
from coeld.swarm.models.residency import Residency
from coeld.swarm.models.selection import sized
from coeld.wire.demand import Installed
from coeld.wire.records import DeviceRecord
from coeld.wire.requests import Admitted, AnswerEvent, TextDelta
from tests.harness.simulated_demand import model

BOTH_OPEN, LARGE_OPEN, SMALL_OPEN = 3000, 2100, 500
"""These budgets in MB decide which models are open."""
ANSWER = [Admitted(1), TextDelta("Hi")]
Step = AnswerEvent | CoeldError | Callable[["Request"], None]
Script = list[Step] | CoeldError
"""A model yields events and raises errors. After calling a function, it is silent for a while.
A bare error is raised before the request is queued."""


class Request:
    def __init__(self, budget_mb: int, small_tokens: int = 1024, **scripts: Script) -> None:
        large = replace(sized(model("large", 50)), context_tokens=4096)
        small = replace(sized(model("small", 10)), context_tokens=small_tokens, can_insert=True)
        self.residency = residency = Residency(Fallbacks(SpeedPredictor))
        residency.take(StoreListed((large, small), "house", True), 0)
        residency.take(SharedTableChanged(fallback_aliases={"house": ("large", "small")}), 0)
        self.node = NodeWatch(None)
        self.set_memory(budget_mb)
        self._scripts, self.fallbacks_used = scripts, Counter[str]()
        self.queued_for: list[str] = []
        self.seen: list[AnswerEvent | str | None] = []
        """The client gets these events, and this name of the chosen model."""
        self.error: CoeldError | None = None
        context_tokens, emit = (lambda m: m.context_tokens), (lambda e: residency.take(e, 0))
        choice = TargetChoice(
            "house", "me/house", self.node, context_tokens, emit, self.fallbacks_used
        )
        asyncio.run(self._run(choice))

    def set_memory(self, budget_mb: int) -> None:
        record = DeviceRecord("0" * 16, 1, 1, data_port=1, memory_budget_bytes=budget_mb * 10**6)
        for _ in range(2):
            self.residency.step([record], ready=range(2), now=0)
        self.node.show(SimpleNamespace(models=self.residency.view()))

    async def _run(self, choice: TargetChoice) -> None:
        try:
            async for event in choice.generate(self._start, None, self.seen.append):
                self.seen.append(event)
        except CoeldError as error:
            self.error = error

    def _start(self, target: Installed) -> Answers:
        if isinstance(script := self._scripts.get(target.name, ANSWER), CoeldError):
            raise script
        return self._play(target.name, script)

    async def _play(self, name: str, script: list[Step]) -> Answers:
        self.queued_for.append(name)
        for step in script:
            if isinstance(step, CoeldError):
                raise step
            if callable(step):
                step(self)
                for _ in range(5):  # the choice acts on the new view within these turns
                    await asyncio.sleep(0)
            else:
                yield step


def too_long(context_tokens: int) -> ContextTooLong:
    return ContextTooLong("too long.", "messages", (9000, context_tokens))


def test_one_answer_never_mixes_two_models() -> None:
    request = Request(BOTH_OPEN, large=[*ANSWER, died := EngineGone("it died")])
    assert (request.queued_for, request.error) == (["large"], died)
    assert request.seen == [Admitted(1), "large", TextDelta("Hi")]
    assert request.fallbacks_used["house"] == 0


def test_the_model_is_named_only_when_it_has_a_token() -> None:
    request = Request(BOTH_OPEN, large=[Admitted(7), NotCovered("its device is off")])
    assert request.seen == [Admitted(7), Admitted(1), "small", TextDelta("Hi")]
    assert (request.error, request.fallbacks_used["house"]) == (None, 1)


def test_a_waiting_request_leaves_a_model_that_has_lost_its_memory() -> None:
    request = Request(BOTH_OPEN, large=[lambda each: each.set_memory(SMALL_OPEN), *ANSWER])
    assert request.queued_for == ["large", "small"]


def test_a_waiting_request_keeps_its_model_when_the_alias_is_removed() -> None:
    def remove_alias(request: Request) -> None:
        request.residency.take(SharedTableChanged(), 0)
        request.set_memory(SMALL_OPEN)

    request = Request(SMALL_OPEN, small=[remove_alias, *ANSWER])
    assert (request.queued_for, request.error) == (["small"], None)


@pytest.mark.parametrize("error", [Overloaded("busy"), BadRequest("too hot", "temperature")])
def test_an_error_that_every_model_would_give_ends_the_request(error: CoeldError) -> None:
    request = Request(BOTH_OPEN, large=[error])
    assert (request.queued_for, request.error) == (["large"], error)


def test_a_chat_that_has_outgrown_the_running_fallback_gets_the_overflow_error() -> None:
    request = Request(SMALL_OPEN, small=[too_long(1024)], large=[NotCovered("desk is off.")])
    assert isinstance(request.error, ContextTooLong)
    assert request.error.tokens == (9000, 1024)
    assert str(request.error).startswith("No target of me/house can take this request. small: ")
    assert str(request.error).endswith("large: desk is off.")


def test_the_overflow_error_has_the_longest_context_that_was_tried() -> None:
    request = Request(BOTH_OPEN, 8192, large=[too_long(4096)], small=[too_long(8192)])
    assert request.error.tokens == (9000, 8192)


def test_a_request_that_only_the_fallback_refuses_is_not_called_invalid() -> None:
    refusal = BadRequest("its template refuses this", "messages")
    request = Request(SMALL_OPEN, small=[refusal], large=[NotCovered("desk is off.")])
    assert isinstance(request.error, NotCovered)


@pytest.mark.parametrize(
    ("large", "small_tokens", "is_opened"),
    [
        ([too_long(4096)], 4096, False),
        ([too_long(4096)], 4097, True),
        ([BadRequest("its grammar cannot express a schema", "tools")], 1024, True),
        ([BadRequest("the chat template refuses these messages", "messages")], 1024, True),
        ([BadRequest("it cannot fill in", "suffix")], 1024, True),
        (BadRequest("it does not accept images", "messages"), 1024, True),
        ([NotCovered("its device is off")], 1024, True),
    ],
)
def test_a_closed_target_is_opened_only_if_it_may_take_the_request(
    large: Script, small_tokens: int, is_opened: bool
) -> None:
    request = Request(LARGE_OPEN, small_tokens, large=large)
    assert ("small" in request.queued_for) == is_opened
    assert type(request.error) is type(None if is_opened else large[0])
    assert "small" in Request(BOTH_OPEN, small_tokens, large=large).queued_for


def test_a_refusal_leaves_the_errors_of_the_targets_as_they_are() -> None:
    shared = too_long(4096)
    errors = [
        Request(BOTH_OPEN, large=[shared], small=[NotCovered("it is off.")]).error for _ in range(2)
    ]
    text = "No target of me/house can take this request. large: too long. small: it is off."
    assert [*map(str, (*errors, shared))] == [text, text, "too long."]
    assert (type(errors[1]), vars(errors[1])) == (ContextTooLong, vars(shared))
