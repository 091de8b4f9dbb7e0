"""Chooses the model for one request to an alias with fallbacks, until its first token."""

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from coeld.agent.support.node_watch import NodeWatch
from coeld.agent.support.tasks import run_until
from coeld.errors import (
    CoeldError,
    ContextTooLong,
    NoModel,
    NotCovered,
    Overloaded,
    RequestError,
)
from coeld.swarm.events import AliasRequested, Event
from coeld.swarm.models.models_view import ModelsView
from coeld.wire.demand import Installed
from coeld.wire.requests import Admitted, AnswerEvent, Done, PromptProgress
from coeld.wire.status import FallbackStatus

MODEL_PARAMS: Final = "messages", "tools", "suffix", "context"
"""Another model may accept a request that was refused for one of these fields."""

Answers = AsyncGenerator[AnswerEvent | None, None]


class TargetChoice:
    def __init__(
        self,
        alias: str,
        label: str,
        node: NodeWatch,
        context_tokens: Callable[[Installed], int],
        emit: Callable[[Event], None],
        fallbacks_used: Counter[str],
    ) -> None:
        """`label` is the alias as its owner wrote it. `fallbacks_used` counts, by alias, the
        answers that its first target has not given."""
        self.alias, self.label = alias, label
        self._node = node
        self._context_tokens, self._emit = context_tokens, emit
        self._fallbacks_used = fallbacks_used
        self.targets = node.view.models.aliases[alias]
        self._failures: dict[str, CoeldError] = {}

    def activate(self, keep_alive_s: float | None) -> None:
        """Keep the alias's models open from now on, or with 0 no longer."""
        self._emit(AliasRequested(self.alias, keep_alive_s))

    async def generate(
        self,
        start: Callable[[Installed], Answers],
        keep_alive_s: float | None,
        on_chosen: Callable[[str], None] = lambda _model: None,
    ) -> Answers:
        """Yield the events of `start` for one model, whose name `on_chosen` gets before the first
        token. Earlier events may also come from models that were tried before. Raises
        CoeldError."""
        name = self._next()  # first, or a closed model would count as loading, and be replaced
        self.activate(keep_alive_s)
        while name:
            is_final = False
            try:
                async with contextlib.aclosing(start(self._model(name))) as events:
                    is_lost = partial(self._is_lost, name)
                    while step := await run_until(self._node.until(is_lost), _one(events)):
                        if is_final := not isinstance(step[0], Admitted | PromptProgress | None):
                            self._fallbacks_used[self.alias] += name != self.targets[0]
                            on_chosen(name)
                            yield _signed(step[0], name)
                            async for event in events:
                                yield _signed(event, name)
                            return
                        yield step[0]
            except CoeldError as exc:
                if is_final or not _depends_on_model(exc):
                    raise
                self._failures[name] = exc
            name = self._next()
        raise self._refusal()

    def _next(self) -> str:
        if self.alias in (models := self._node.view.models).aliases:
            return models.target(self.alias, self._failures)
        return next((name for name in self.targets if name not in self._failures), "")

    def _model(self, name: str) -> Installed:
        models = self._node.view.models
        model = models.served.get(name)
        if model is None or model.kind != "chat":
            raise NoModel("no running device has it. Wake one, or install it: `coeld model add`.")
        if self._failures and name in models.lost:
            raise NotCovered(f"{models.why_unusable[name]}.")
        if name not in models.residents:
            self._check_worth_opening(model)
        return model

    def _check_worth_opening(self, model: Installed) -> None:
        """Opening a model may unload the one that has just refused the request, with all that it
        has cached. Raises ContextTooLong if the request has overflowed a context as long as this
        model's. Any other refusal may be due to that model's template, so another is tried."""
        tokens = self._context_tokens(model)
        for failure in self._failures.values():
            if isinstance(failure, ContextTooLong) and tokens <= _context_of(failure):
                raise ContextTooLong(f"its context has only {tokens} tokens.", failure.param)

    def _is_lost(self, name: str) -> bool:
        """Return whether this model is unusable, and another would be chosen."""
        models = self._node.view.models
        return self.alias in models.aliases and not models.is_usable(name) and self._next() != name

    def _refusal(self) -> CoeldError:
        """Join the reasons. An overflow decides the kind of error, because clients then shorten the
        chat. Otherwise the request counts as invalid only if every target has found it so."""
        errors = self._failures.values()
        error = min(errors, key=lambda each: (-_context_of(each), isinstance(each, RequestError)))
        reasons = " ".join(f"{name}: {each}" for name, each in self._failures.items())
        return error.copy(f"No target of {self.label} can take this request. {reasons}")


def fallback_status(models: ModelsView, fallbacks_used: Counter[str]) -> list[FallbackStatus]:
    rows = []
    for alias, targets in models.aliases.items():
        answering, why_not = models.target(alias), models.why_unusable
        passed = targets if why_not[answering] else targets[: targets.index(answering)]
        reasons = [why_not[name] or f"{name} is loading" for name in passed]
        reason = "; ".join(reasons) or "the running devices hold it"
        rows.append(FallbackStatus(alias, [*targets], answering, reason, fallbacks_used[alias]))
    return rows


async def _one(events: Answers) -> tuple[AnswerEvent | None]:
    """Wrap the next event, because `run_until` returns None for a stop."""
    return (await anext(events),)


def _signed(event: AnswerEvent | None, model: str) -> AnswerEvent | None:
    return replace(event, answered_by_model=model) if isinstance(event, Done) else event


def _context_of(error: CoeldError) -> int:
    """Return the length of the context that a request has exceeded, or 0 for other errors."""
    return error.tokens[1] if isinstance(error, ContextTooLong) and error.tokens else 0


def _depends_on_model(error: CoeldError) -> bool:
    if isinstance(error, RequestError):
        return isinstance(error, ContextTooLong) or error.param in MODEL_PARAMS
    return not isinstance(error, Overloaded)
