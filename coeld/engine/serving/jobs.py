"""Starts the requests of a slot, on its scheduler thread.

Their slow steps run beside that thread (coeld.engine.serving.steps). A request that needs the
model's layers is then submitted to the scheduler.
"""

import random
import zlib
from array import array
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Final, assert_never
from weakref import WeakKeyDictionary

import msgspec

from coeld.engine.core.boundary import RequestBoundary
from coeld.engine.model.activity import Activity
from coeld.engine.model.progress import PROGRESS, pausing
from coeld.engine.parallel.transport.board import not_covered
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.embeddings import Embedder
from coeld.engine.serving.generation import Generation, size_of
from coeld.engine.serving.open_model import REPLACED, OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.replies import Replies, Reply
from coeld.engine.serving.steps import DECODING, Steps, review_tasks
from coeld.engine.serving.text.background import stop_if_cancelled
from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.tokenizing import detokenize, spell, tokenize, tokenize_prompt
from coeld.engine.serving.vision.images import Files
from coeld.errors import CoeldError, NoModel, Withdrawn
from coeld.wire.deaths import ID_BITS, WorkItem
from coeld.wire.ipc.commands import (
    DetokenizeText,
    EmbedTexts,
    Generate,
    SlotRequest,
    SpellTokens,
    TokenizePrompt,
    TokenizeText,
)
from coeld.wire.ipc.events import Payload, SendEvent, Vector, VectorsDone
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.requests import GenerationRequest, Message

TOKEN_BYTES: Final = 8
"""Decoding a token takes about as long as tokenizing this much text."""
TEXT_BYTES: Final = 256
"""The same holds for beginning another text."""


class JobRunner:
    """Any thread may call `submit` and `cancel`; the rest runs on the scheduler thread."""

    def __init__(
        self,
        send: SendEvent,
        schedule: Callable[[Callable[[], None]], None],
        kl_budget: float,
        activity: Activity,
    ) -> None:
        """`schedule` queues a call for the scheduler thread. `kl_budget` applies to requests that
        set none."""
        self.model: OpenModel | None = None
        self.pruner: Pruner | None = None
        self.turns: TurnTracker | None = None
        """Both come and go with `model`."""
        self.counts = RequestCounts()
        self._send, self._schedule = send, schedule
        self._kl_budget = kl_budget
        self._activity, self._replies = activity, Replies(send, activity, review_tasks)
        self._started = WeakKeyDictionary[Reply, int]()
        """Maps the requests to their trace ids."""

    def submit(self, command: SlotRequest) -> None:
        self._schedule(partial(self._start, command, self._replies.begin(command.id)))

    def cancel(self, ident: str) -> None:
        if self._replies.cancel(ident) and (model := self.model) is not None:
            model.board.nudge()

    def withdraw(self, trace_id: int) -> None:
        """End an answer unless its prefill has begun, which only this thread can begin."""
        for reply, own_id in [*self._started.items()]:
            if own_id == trace_id and not reply.has_begun:
                reply.cancelled.set()
                reply.fail(Withdrawn("it has moved to another member"))
        if self.model:
            self.model.scheduler.admit()

    def fail_all(self) -> None:
        """End the requests that are not with the scheduler, because their model is closed."""
        for reply in [*self._started]:
            reply.cancelled.set()
            reply.fail(NoModel(REPLACED))

    @property
    def requantized_experts(self) -> int:
        return self.model.requantized_experts if self.model else 0

    def pausing(self) -> AbstractContextManager[None]:
        return pausing(self._send)

    @property
    def has_optional_work(self) -> bool:
        return bool(self.turns and self.pruner and (self.turns.may_prefetch or self.pruner.search))

    def start_optional_work(self) -> None:
        """Submit a prefetch, or else the search's next request, if the device is quiet."""
        if self._activity.wait_s or not (self.model and self.turns and self.pruner):
            return
        request = None
        with RequestBoundary(_ignore):
            request = self.turns.next_prefetch(self.model.context)
        if request is None:
            self.pruner.advance()
            return
        with RequestBoundary(partial(self.turns.failed, request)):
            self.pruner.apply(request)
            self.model.scheduler.submit(request)

    def prepare(self) -> None:
        """Load the tokenizer and compile the chat template before a request waits for them."""
        with RequestBoundary(_ignore):
            greeting = GenerationRequest(messages=(Message(role="user", content="Hi"),))
            with PROGRESS.waiting():
                prompt_of(self._ready_model().text, greeting)

    def _start(self, command: SlotRequest, reply: Reply) -> None:
        with RequestBoundary(reply.fail):
            relayed = command.ask.relayed if isinstance(command, Generate) else None
            model = self._ready_model(relayed is not None and relayed.prompt_crc is not None)
            work, table = _work_of(command), model.board.table
            if table and (refusal := table.refusal(work.trace_id)):
                raise refusal
            self._started[reply] = work.trace_id
            steps = Steps(reply, work, self._schedule)
            steps.run(partial(self._run, command, model, steps))

    def _run(self, command: SlotRequest, model: OpenModel, steps: Steps) -> None:
        text, turns = model.text, self.turns
        assert turns is not None
        match command:
            case Generate(ask=ask):
                Generation(ask, steps, model, turns, self.pruner, self._kl_budget, self).start()
            case EmbedTexts(texts=texts):
                size_bytes = sum(len(one) + TEXT_BYTES for one in texts)
                embed = partial(self._embed, model, command, steps)
                steps.prepare(size_bytes, partial(_embedded_tokens, model, command), embed)
            case TokenizeText(text=value, special=special, plain=plain):
                _send_all(steps, len(value), tokenize(text, value, special, plain))
            case TokenizePrompt(ask=ask, as_text=as_text):

                def render(read: tuple[GenerationRequest, Files]) -> None:
                    output = tokenize_prompt(text, turns.recalled(read[0]), read[1], as_text)
                    _send_all(steps, size_of(ask), output)

                read = partial(text.images.read, ask, model.context.tokens)
                steps.run_on(DECODING if ask.images else None, read, render)
            case SpellTokens(tokens=tokens):
                _send_all(steps, TOKEN_BYTES * len(tokens), spell(text, tokens))
            case DetokenizeText(tokens=tokens):
                _send_all(steps, TOKEN_BYTES * len(tokens), detokenize(text, tokens))
            case _:
                assert_never(command)

    def _ready_model(self, was_admitted: bool = False) -> OpenModel:
        """Return the model if it can take another request. A request that another coordinator has
        admitted waits for missing devices, like any running answer. Raises CoeldError."""
        model = self.model
        if model is None:
            raise NoModel("No model is open on this device yet: see `coeld status`.")
        table = model.board.table
        if table is not None and table.missing_bytes and not was_admitted:
            raise not_covered(table.missing_bytes)
        if not model.text.loaded:
            with self.pausing():
                model.load_text()
        return model

    def _embed(
        self,
        model: OpenModel,
        command: EmbedTexts,
        steps: Steps,
        tokenized: tuple[list[Sequence[int]], list[int]],
    ) -> None:
        (inputs, truncated), reply, trace_id = tokenized, steps.reply, steps.work.trace_id

        def send(result: list[float] | CoeldError | None) -> None:
            if result is None:
                reply.send(VectorsDone([*map(len, inputs)], tuple(truncated)))
            elif isinstance(result, CoeldError):
                reply.fail(result)
            else:
                reply.send(Vector(result))

        self.counts.requests += 1
        self.counts.prompt_tokens += sum(map(len, inputs))
        Embedder(model, inputs, reply.cancelled, command.ticket, trace_id, send).submit_next()


def _embedded_tokens(
    model: OpenModel, command: EmbedTexts
) -> tuple[list[Sequence[int]], list[int]]:
    """Return the tokens of all texts, and the indices of those that were truncated. Raises
    BadRequest, ContextTooLong."""
    text = model.text
    context = model.context.at_most(command.tokens_max and command.tokens_max + 1)
    inputs: list[Sequence[int]] = []
    truncated: list[int] = []
    for index, one in enumerate(command.texts):
        stop_if_cancelled()
        param = f"input[{index}]" if len(command.texts) > 1 else "input"
        tokens = text.encode(one, context.counted) if isinstance(one, str) else one
        if command.truncate and len(tokens) >= context.tokens:
            tokens = tokens[: context.tokens - 1]
            truncated.append(index)
        inputs.append(array("i", text.prompt_tokens(tokens, context, param)))
    return inputs, truncated


def _send_all(steps: Steps, size_bytes: int, output: Iterable[Payload]) -> None:
    """`output` is computed as it is sent, from an input of `size_bytes`."""

    def send() -> None:
        for payload in output:
            stop_if_cancelled()
            steps.reply.send(payload)

    steps.prepare(size_bytes, send)


def _work_of(command: SlotRequest) -> WorkItem:
    """An entry resumes only answers. Other requests are repeated by their clients, so their
    content serves as their trace id."""
    trace_id = tokens = 0
    match command:
        case Generate(ask=ask) if ask.relayed:
            trace_id, tokens = ask.relayed.trace_id, len(ask.relayed.tokens)
        case EmbedTexts(texts=content) | TokenizeText(text=content):
            trace_id = _checksum(content)
        case TokenizePrompt(ask=ask):
            trace_id = _checksum((ask.messages, ask.prompt, ask.tools))
        case SpellTokens(tokens=ids) | DetokenizeText(tokens=ids):
            trace_id = _checksum(ids)
    return WorkItem(trace_id, random.getrandbits(ID_BITS), tokens, tokens + 1, in_pass=False)


def _checksum(content: object) -> int:
    try:
        return zlib.crc32(msgspec.json.encode(content))
    except (ValueError, RecursionError):  # the job says what is wrong with it
        return 0


def _ignore(_error: CoeldError) -> None:
    """No client waits for this work. A request that needs it will meet the same error."""
