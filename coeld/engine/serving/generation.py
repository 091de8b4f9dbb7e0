"""Takes a request for an answer from its arrival to the scheduler.

The steps are: decode its images, build its prompt and its grammar, admit it, and replay the tokens
of an earlier coordinator. coeld.engine.serving.steps decides where each runs.
"""

import zlib
from array import array
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from coeld.engine.core.request import FinishReason, Request
from coeld.engine.serving.answer import AnswerHost, OutputSink, Prepared, prepare, request_for
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.grammar_memory import GRAMMARS, SMALL_GRAMMAR_BYTES
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.steps import CHECKING, DECODING, PREPARING, SMALL_REQUEST_BYTES, Steps
from coeld.engine.serving.text.background import stop_if_cancelled
from coeld.engine.serving.text.checks import Unchecked, first_fault
from coeld.engine.serving.text.tokenizer import Context
from coeld.engine.serving.vision.images import Files
from coeld.errors import NoModel, Unavailable
from coeld.host.heap import give_memory_back
from coeld.wire.requests import REPORTED_SAMPLING, Admitted, GenerationRequest

REPLAYED_TOKENS_MAX: Final = 256
"""Replaying up to this many tokens is a short step, unless each needs a grammar's mask."""


class Generation:
    """Follows one request. `kl_budget` applies if it sets none."""

    def __init__(
        self,
        ask: GenerationRequest,
        steps: Steps,
        model: OpenModel,
        turns: TurnTracker,
        pruner: Pruner | None,
        kl_budget: float,
        host: AnswerHost,
    ) -> None:
        self._ask, self._steps, self._reply = ask, steps, steps.reply
        self._model, self._turns, self._pruner = model, turns, pruner
        self._kl_budget, self._host = kl_budget, host
        self._context = _context_for(ask, model.context)
        self._inherited = ask.relayed.tokens if ask.relayed else ()
        self._files: Files = {}
        self._grammar_bytes = 0
        """This is measured when the grammar is first compiled."""
        self._is_admitted = False

    def start(self) -> None:
        """Call it from a step on the scheduler's thread. Raises CoeldError."""
        ask, images = self._ask, self._model.text.images
        if ask.images and ask.relayed and ask.relayed.is_remote and images.vision is None:
            raise NoModel("it lacks the model's vision encoder")
        thread = DECODING if ask.images else None
        self._steps.run_on(thread, partial(images.read, ask, self._context.tokens), self._queue)

    def _queue(self, read: tuple[GenerationRequest, Files]) -> None:
        """An interrupted answer goes first, because its client is already reading it."""
        ask, self._files = read
        self._ask, size_bytes = self._turns.recalled(ask), size_of(ask)
        thread = PREPARING if ask.form or ask.tools or size_bytes > SMALL_REQUEST_BYTES else None
        self._steps.run_on(thread, self._prepare, self._admit, 0 if self._inherited else size_bytes)

    def _prepare(self) -> tuple[Prepared, bool]:
        """Return the parts, and whether the grammar has room. If not, it is freed at once."""
        prepared = prepare(self._ask, self._files, self._model.text, self._context, self._host)
        if prepared.mask is None:
            return prepared, True
        self._grammar_bytes = self._grammar_bytes or prepared.mask.size_bytes
        has_room = GRAMMARS.take(self._reply, self._grammar_bytes, is_urgent=bool(self._inherited))
        if not has_room:
            prepared = prepared._replace(mask=None)
        if self._grammar_bytes > SMALL_GRAMMAR_BYTES:
            give_memory_back()  # compiling takes twice what it leaves
        return prepared, has_room

    def _admit(self, outcome: tuple[Prepared, bool]) -> None:
        prepared, has_room = outcome
        build = partial(self._build, prepared)
        request = self._turns.begin(self._ask, self._files, self._reply, build)
        if not self._is_admitted:
            self._model.text.check(self._inherited, "tokens")
            self._reply.send(_admitted(self._ask, request))
            self._is_admitted = True
        if not has_room:
            is_due = partial(GRAMMARS.has_room, self._grammar_bytes)
            self._steps.run_on(PREPARING, self._prepare, self._admit, size_of(self._ask), is_due)
            return
        is_long = len(self._inherited) > (0 if prepared.mask else REPLAYED_TOKENS_MAX)
        replay = partial(_replay, request, self._inherited, self._model.demand.vocab)
        self._steps.run_on(PREPARING if is_long else None, replay, partial(self._submit, request))

    def _build(self, prepared: Prepared, ask: GenerationRequest, sink: OutputSink) -> Request:
        text, budget, host = self._model.text, self._kl_budget, self._host
        check = partial(_check, self._steps)
        return request_for(
            ask, self._files, text, self._context, budget, sink, host, prepared, check
        )

    def _submit(self, request: Request, ended: FinishReason | None) -> None:
        request.cancelled, request.ticket = self._reply.cancelled, self._ask.ticket
        if request.kl_budget:
            assert self._pruner is not None
            self._pruner.apply(request)
        if relayed := self._ask.relayed:
            request.trace_id = relayed.trace_id
            request.private_tag = relayed.private_tag or request.private_tag
        else:
            self._host.counts.requests += 1
            self._host.counts.prompt_tokens += len(request.prompt)
        if ended:
            request.listener.done(request, ended)
        else:
            self._model.scheduler.submit(request)


def size_of(ask: GenerationRequest) -> int:
    """Return the bytes of everything that becomes the prompt or the grammar."""
    texts = ask.messages, ask.prompt, ask.suffix, ask.files, ask.documents, ask.context
    try:
        return len(msgspec.json.encode((texts, ask.template, ask.tools, ask.form)))
    except (ValueError, RecursionError):  # preparing it says what is wrong
        return 0


def _check(steps: Steps, values: Sequence[Unchecked], then: Callable[[str], None]) -> None:
    steps.run_on(CHECKING, partial(first_fault, values), then)


def _replay(request: Request, tokens: Sequence[int], vocab: int) -> FinishReason | None:
    """Return why the answer ends, if these tokens complete it."""
    for token in tokens:
        stop_if_cancelled()
        if reason := request.inherit(token, vocab):
            return reason
    return None


def _context_for(ask: GenerationRequest, own: Context) -> Context:
    if ask.relayed is None or ask.relayed.context_tokens == own.tokens:
        return own
    advice = "shorten the prompt, or see engine.context_tokens on that device."
    return Context(ask.relayed.context_tokens, "which the asked device allows", advice)


def _admitted(ask: GenerationRequest, request: Request) -> Admitted:
    """Raises Unavailable."""
    sampling = {name: getattr(request.sampler.sampling, name) for name in REPORTED_SAMPLING}
    if ask.relayed is None:
        return Admitted(len(request.prompt), sampling)
    crc = zlib.crc32(array("i", request.prompt))
    if ask.relayed.tokens and ask.relayed.prompt_crc not in (None, crc):
        raise Unavailable(
            "The answer cannot continue, because this device builds another prompt from the "
            "request. Ask again, and install the same version of coeld on all devices."
        )
    spellings = {at: one.spelling for at, one in enumerate(ask.messages or ()) if one.spelling}
    return Admitted(len(request.prompt), sampling, ask.date_s, spellings, crc)
