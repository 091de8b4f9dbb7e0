"""Runs a slot's requests on its scheduler thread, as jobs.

A job is a generator that yields after each short step, so that running answers continue while a
large input is tokenized, an image is decoded or a grammar is compiled. A small chat prompt is
prepared in one step, during which this model's scheduler pauses. A job that needs the model's
layers ends by submitting a request to the scheduler.
"""

import random
import zlib
from array import array
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, assert_never

import msgspec

from coeld.engine.core.boundary import RequestBoundary
from coeld.engine.core.request import Request
from coeld.engine.model.activity import Activity
from coeld.engine.model.progress import PROGRESS, pausing
from coeld.engine.parallel.transport.board import not_covered
from coeld.engine.serving.answer import OutputSink, prepare, request_for
from coeld.engine.serving.conversations.turns import TurnTracker
from coeld.engine.serving.embeddings import Embedder
from coeld.engine.serving.open_model import REPLACED, OpenModel
from coeld.engine.serving.pruning.pruner import Pruner
from coeld.engine.serving.replies import Replies, Reply
from coeld.engine.serving.text.background import in_background
from coeld.engine.serving.text.prompts import prompt_of
from coeld.engine.serving.text.tokenizer import (
    BREAK,
    CHUNK_TOKENS,
    Context,
    ModelText,
    decoded,
    encoded,
)
from coeld.engine.serving.vision.images import Files, expanded
from coeld.errors import BadRequest, CoeldError, NoModel, Unavailable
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
from coeld.wire.ipc.events import (
    ChunksDone,
    Payload,
    Pieces,
    SendEvent,
    TextChunk,
    TokenChunk,
    Vector,
    VectorsDone,
)
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.requests import REPORTED_SAMPLING, Admitted, GenerationRequest, Message

DECODED_CHARS_MAX: Final = 16 << 20
SMALL_REQUEST_BYTES: Final = 64 << 10
"""The prompt of a larger request is built in another thread."""
INHERITED_TOKENS: Final = 32
"""One step takes over this many tokens of an interrupted answer; each may need a grammar's mask."""

Job = Generator[Payload | Future[Any] | None, None, None]
"""A step yields output for the agent, a future that the next step waits for, or nothing."""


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
        self._activity, self._replies = activity, Replies(send, activity)

    def submit(self, command: SlotRequest) -> None:
        self._schedule(partial(self._start, command, self._replies.begin(command.id)))

    def cancel(self, ident: str) -> None:
        if self._replies.cancel(ident) and (model := self.model) is not None:
            model.board.nudge()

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
            self._step(self._job_for(command, model, reply, work), model, reply, work)

    def _job_for(self, command: SlotRequest, model: OpenModel, reply: Reply, work: WorkItem) -> Job:
        assert self.turns is not None
        match command:
            case Generate(ask=ask):
                return self._generate(model, ask, reply, work)
            case EmbedTexts():
                return self._embed(model, command, reply, work.trace_id)
            case TokenizeText(text=value, special=special, plain=plain):
                value = model.text.escaper.escaped(value) if plain else value
                return tokenize(model.text, value, special)
            case TokenizePrompt(ask=ask, as_text=as_text):
                return tokenize_prompt(model.text, self.turns.recalled(ask), as_text)
            case SpellTokens(tokens=tokens):
                return spell(model.text, tokens)
            case DetokenizeText(tokens=tokens):
                return detokenize(model.text, tokens)
            case _:
                assert_never(command)

    def _step(self, job: Job, model: OpenModel, reply: Reply, work: WorkItem) -> None:
        """Run the job's next step, and queue the one after it."""
        with RequestBoundary(reply.fail, work):
            if model is not self.model:
                raise NoModel(REPLACED)
            if reply.cancelled.is_set():
                job.close()
                return
            try:
                with PROGRESS.waiting():  # templates, tokenizers and grammars count nothing
                    result = next(job)
            except StopIteration:
                return
            next_step = partial(self._step, job, model, reply, work)
            if isinstance(result, Future):
                result.add_done_callback(lambda _: self._schedule(next_step))
                return
            if result is not None:
                reply.send(result)
            self._schedule(next_step)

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

    def _generate(
        self, model: OpenModel, ask: GenerationRequest, reply: Reply, work: WorkItem
    ) -> Job:
        files: Files = {}
        if ask.images:
            if ask.relayed and ask.relayed.is_remote and model.text.images.vision is None:
                raise NoModel("it lacks the model's vision encoder")
            ask, files = yield from model.text.images.reading(ask)

        context, relayed = _context_for(ask, model.context), ask.relayed
        assert self.turns is not None
        ask = self.turns.recalled(ask)
        prepared = None
        if _may_take_long(ask):
            preparing = partial(prepare, ask, files, model.text, context, self)
            yield (future := in_background(preparing, reply.cancelled, work))
            prepared = future.result()

        def build(ask: GenerationRequest, sink: OutputSink) -> Request:
            budget = self._kl_budget
            return request_for(ask, files, model.text, context, budget, sink, self, prepared)

        request = self.turns.begin(ask, files, reply, build)
        request.cancelled, request.ticket = reply.cancelled, ask.ticket
        if request.kl_budget:
            assert self.pruner is not None
            self.pruner.apply(request)
        model.text.check(relayed.tokens if relayed else (), "tokens")
        reply.send(_admitted(ask, request))
        if relayed is None:
            self._count_request(len(request.prompt))
        else:
            request.trace_id = relayed.trace_id
            request.private_tag = relayed.private_tag or request.private_tag
            for count, token in enumerate(relayed.tokens, 1):
                if reason := request.inherit(token, model.demand.vocab):
                    request.listener.done(request, reason)
                    return
                if count % INHERITED_TOKENS == 0:
                    yield None
        model.scheduler.submit(request)

    def _embed(self, model: OpenModel, command: EmbedTexts, reply: Reply, trace_id: int) -> Job:
        """Check all texts before any is computed. Raises BadRequest, ContextTooLong."""
        text = model.text
        context = model.context.at_most(command.tokens_max and command.tokens_max + 1)
        inputs: list[Sequence[int]] = []
        truncated: list[int] = []
        total = 0
        for index, one in enumerate(command.texts):
            param = f"input[{index}]" if len(command.texts) > 1 else "input"
            tokens = text.encode(one, context.counted) if isinstance(one, str) else one
            if command.truncate and len(tokens) >= context.tokens:
                tokens = tokens[: context.tokens - 1]
                truncated.append(index)
            inputs.append(array("i", text.prompt_tokens(tokens, context, param)))
            total += len(tokens)
            if total % CHUNK_TOKENS < len(tokens):  # another CHUNK_TOKENS are complete
                yield None

        def send(result: list[float] | CoeldError | None) -> None:
            if result is None:
                reply.send(VectorsDone([*map(len, inputs)], tuple(truncated)))
            elif isinstance(result, CoeldError):
                reply.fail(result)
            else:
                reply.send(Vector(result))

        self._count_request(total)
        Embedder(model, inputs, reply.cancelled, command.ticket, trace_id, send).submit_next()

    def _count_request(self, prompt_tokens: int) -> None:
        self.counts.requests += 1
        self.counts.prompt_tokens += prompt_tokens


def _may_take_long(ask: GenerationRequest) -> bool:
    if ask.form or ask.tools:
        return True
    texts = (
        ask.messages,
        ask.prompt,
        ask.suffix,
        ask.files,
        ask.documents,
        ask.template,
        ask.context,
    )
    try:
        return len(msgspec.json.encode(texts)) > SMALL_REQUEST_BYTES
    except (ValueError, RecursionError):  # preparing it says what is wrong
        return False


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


def tokenize_prompt(text: ModelText, ask: GenerationRequest, as_text: bool = False) -> Job:
    """Raises BadRequest."""
    ask, files = yield from text.images.reading(ask)
    prompt = str(ask.prompt) if ask.messages is None else expanded(prompt_of(text, ask), files)
    if as_text:
        yield TextChunk(prompt.replace(BREAK, ""))
        yield ChunksDone()
    else:
        yield from tokenize(text, prompt, special=True)


def tokenize(text: ModelText, value: str, special: bool) -> Job:
    """Raises BadRequest."""
    first = text.added_tokens(value)
    if special and first:
        yield TokenChunk(first)
    for chunk in encoded(text.tokenizer, value):
        yield TokenChunk(chunk) if chunk else None
    yield ChunksDone()


def spell(text: ModelText, tokens: Sequence[int]) -> Job:
    """Raises BadRequest."""
    text.check(tokens, "tokens")
    yield Pieces([*map(text.piece, tokens)])


def detokenize(text: ModelText, tokens: Sequence[int]) -> Job:
    """Raises BadRequest."""
    text.check(tokens, "tokens")
    size = 0
    for chunk in decoded(text.tokenizer, tokens):
        size += len(chunk)
        if size > DECODED_CHARS_MAX:
            message = f"tokens: their text exceeds {DECODED_CHARS_MAX} characters. Send fewer."
            raise BadRequest(message, "tokens")
        yield TextChunk(chunk)
    yield ChunksDone()
