"""Turns a GenerationRequest into a scheduler request, and its tokens into events for the agent."""

import json
import secrets
import string
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple, Protocol

from msgspec import convert
from msgspec.structs import replace

from coeld.engine.core.dictation import Dictation
from coeld.engine.core.repetition import RepetitionGuard, requested_count
from coeld.engine.core.request import EchoRequest, FinishReason, Request
from coeld.engine.core.sampler import Sampler
from coeld.engine.model.batch import RowCount
from coeld.engine.serving.costs import pruning_of, split_of, wire_of
from coeld.engine.serving.sampling_defaults import recommended_for, sampling_of
from coeld.engine.serving.text.call_mask import CallMask
from coeld.engine.serving.text.calls import Parsed
from coeld.engine.serving.text.chat_template import offered, unused_fields
from coeld.engine.serving.text.checks import Check, SchemaChecks, check_now, checks_for, violation
from coeld.engine.serving.text.dead_ends import without_dead_ends
from coeld.engine.serving.text.dialects import HARMONY, HERMES, Expected, Thoughts, thoughts_after
from coeld.engine.serving.text.echo import PromptEcho
from coeld.engine.serving.text.grammars import ANY_OBJECT, grammar_of
from coeld.engine.serving.text.line_limits import LineLimits
from coeld.engine.serving.text.masks import Mask, Masking, in_lark
from coeld.engine.serving.text.output_parser import Ending, OutputParser, OutputPiece
from coeld.engine.serving.text.prompts import FIM_ENDS, Prompt, prefill_of, prompt_for
from coeld.engine.serving.text.reasoning_budget import ReasoningBudget, budget_for
from coeld.engine.serving.text.resuming import open_reasoning
from coeld.engine.serving.text.schemas import enforceable, enforceable_tool
from coeld.engine.serving.text.tokenizer import Context, ModelText, Stream
from coeld.engine.serving.vision.images import Files
from coeld.errors import BadRequest, CoeldError
from coeld.store.shape import REQUANTIZED_BITS
from coeld.wire import requests as events
from coeld.wire.images import OMITTED, without
from coeld.wire.ipc.events import Payload
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.stats import RequestCounts
from coeld.wire.requests import GenerationRequest, OutputFormat

LETTERS: Final = string.ascii_letters + string.digits
ID_LETTERS: Final = 9
"""Mistral's templates want a call's id to have this length."""
REPORT_S: Final = 0.5
"""The number of generated tokens is sent to the agent at most this often. So is the text of an
answer that is not streamed: each event wakes the agent, which takes a core from the kernels."""
HELD_TOKENS_MAX: Final = 32
"""The ids and log probabilities of this many tokens may wait for their text."""
_MAKING_TABLE: Final = threading.Lock()


class AnswerHost(Protocol):
    """An answer needs this much of the slot that runs it."""

    counts: RequestCounts

    @property
    def requantized_experts(self) -> int: ...

    def pausing(self) -> AbstractContextManager[None]:
        """Warn the agent that something may keep all threads of this process from running."""
        ...


class OutputSink(Protocol):
    id: str

    def send(self, payload: Payload) -> None: ...


class PromptReport(NamedTuple):
    """Holds what `Done` says about the prompt, under the same names."""

    dropped_messages: int
    dropped_files: int
    omitted_attachments: int
    ignored_fields: tuple[str, ...]
    context: list[int] | None
    shortened_descriptions: bool


class Prepared(NamedTuple):
    """Holds the parts of a request that may take long to build."""

    prompt: Prompt
    report: PromptReport
    stream: Stream
    mask: Mask | None
    budget: ReasoningBudget | None
    checks: SchemaChecks


def prepare(
    ask: GenerationRequest, files: Files, text: ModelText, context: Context, host: AnswerHost
) -> Prepared:
    """Any thread may call it. Raises BadRequest, ContextTooLong."""
    prompt = prompt_for(text, ask, context, files)
    report = _report(text, ask, prompt, context)
    return Prepared(prompt, report, *_output_format(text, ask, prompt.source, prompt.tokens, host))


def request_for(
    ask: GenerationRequest,
    files: Files,
    text: ModelText,
    context: Context,
    kl_budget: float,
    sink: OutputSink,
    host: AnswerHost,
    prepared: Prepared | None = None,
    check: Check = check_now,
) -> Request:
    """Build the request for the scheduler. `files` are the images of `ask`, and `kl_budget` applies
    if it sets none. Raises BadRequest, ContextTooLong."""
    prepared = prepared or prepare(ask, files, text, context, host)
    prompt = prepared.prompt
    if not ask.shift:
        context = context.at_most(ask.context_tokens)
    param = "prompt" if ask.messages is None else "messages"
    tokens_max = context.room(prompt.tokens, ask.max_tokens, param)
    text.check(ask.logit_bias, "logit_bias")
    text.check(ask.stop_token_ids, "stop_token_ids")
    text.check(ask.dictated, "dictated")
    reasons = _thoughts(text, ask, prompt.source) is not None
    recommended = recommended_for(ask, text.manifest, reasons)
    sampler = Sampler(
        sampling_of(_with_all_biases(text, ask), recommended, text.manifest.suppress_tokens),
        prompt.tokens,
        rules=prepared.mask,
        top_logprobs=ask.logprobs,
        guard=_guard(text, ask, prompt.tokens),
        budget=Dictation(ask.dictated) if ask.dictated else prepared.budget,
    )
    echo = PromptEcho(ask, prompt.tokens, text, sink.send) if ask.echo else None
    output = OutputProcessor(ask, text, prepared, sampler, context, echo, sink, host, check)
    make: Callable[..., Request] = Request
    if echo and ask.logprobs is not None:
        make, kl_budget = partial(EchoRequest, score=echo.score), 0.0
    elif ask.kl_budget is not None:
        kl_budget = ask.kl_budget
    if echo and ask.relayed and ask.relayed.tokens:
        echo.discard()
        make = Request
    return make(
        id=sink.id,
        prompt=prompt.tokens,
        tokens_max=0 if ask.max_tokens == 0 else tokens_max,
        listener=output,
        progress=sink.send,
        sampler=sampler,
        eos_tokens=_end_tokens(text, ask),
        kl_budget=kl_budget,
        cache_prompt=ask.cache_prompt,
        tenant=ask.tenant,
        cache_scope=ask.cache_scope,
        images=prompt.images,
        drill=ask.drill,
        is_remote=ask.relayed is not None and ask.relayed.is_remote,
    )


def _with_all_biases(text: ModelText, ask: GenerationRequest) -> GenerationRequest:
    bias = {token: value for one, value in ask.text_bias.items() for token in text.tokens(one)}
    banned = dict.fromkeys(text.eos_tokens if ask.bans_eos else (), -events.BIAS_MAX)
    return replace(ask, logit_bias=bias | ask.logit_bias | banned)


def _guard(text: ModelText, ask: GenerationRequest, prompt: list[int]) -> RepetitionGuard | None:
    if ask.ignore_eos or not ask.repetition_guard:
        return None
    count = requested_count(ask, text.decode)
    return RepetitionGuard(lambda token: text.decode([token]), count, prompt)


def _report(
    text: ModelText, ask: GenerationRequest, prompt: Prompt, context: Context
) -> PromptReport:
    """Raises BadRequest if the request is strict, and a part of it has no effect."""
    kept = replace(ask, messages=prompt.messages or ask.messages)
    ignored = (*ask.ignored_fields, *unused_fields(text, kept))
    omitted = (text.decode(prompt.tokens) if ask.context else prompt.source).count(OMITTED)
    advice = "Leave that out, or turn off x_coeld.strict."
    if ask.strict and ignored:
        raise BadRequest(f"{', '.join(ignored)} would be ignored. {advice}", ignored[0])
    if ask.strict and omitted:
        why = f"the conversation has an image or a file that {text.manifest.name} cannot be shown"
        raise BadRequest(f"messages: {why}. {advice}", "messages")
    tokens = None if ask.context is None else prompt.tokens
    if tokens and prompt.images:  # tokens cannot carry an image, so the next turn finds a note
        tokens = prompt_for(text, without(ask, ask.images), context, {}).tokens
    dropped = ask.dropped_messages + prompt.dropped_messages
    return PromptReport(dropped, prompt.dropped_files, omitted, ignored, tokens, prompt.shortened)


def _end_tokens(text: ModelText, ask: GenerationRequest) -> frozenset[int]:
    own = (*text.eos_tokens, *(text.ids_of(FIM_ENDS) if ask.fills_middle else ()))
    return frozenset(ask.stop_token_ids).union(() if ask.ignore_eos else own)


def _thoughts(text: ModelText, ask: GenerationRequest, prompt: str) -> Thoughts | None:
    before = prompt.removesuffix(open_reasoning(text, ask, prompt))
    return thoughts_after(before, prefill_of(ask), text.written)


def _output_format(
    text: ModelText, ask: GenerationRequest, prompt: str, prompt_tokens: list[int], host: AnswerHost
) -> tuple[Stream, Mask | None, ReasoningBudget | None, SchemaChecks]:
    """Return the stream that parses the answer, the mask and the budget that constrain it, if any,
    and what is left to check at its end. Raises BadRequest."""
    try:
        expected = _expected(text, ask, prompt)
        reader = None if ask.messages is None else OutputParser(expected)
        mask = _mask(text, expected, reader, host) if _needs_grammar(ask, expected) else None
        checks = checks_for(ask, expected)
    except RecursionError:
        param = "response_format" if ask.form else "tools"
        raise BadRequest(f"{param}: a schema is nested too deeply. Flatten it.", param) from None
    before = prompt_tokens if reader is None or prefill_of(ask) or expected.in_reasoning else ()
    begun = open_reasoning(text, ask, prompt)
    budget = budget_for(text, ask, expected, reader, begun) if reader else None
    one_line = expected.form is not None and expected.form.value == ANY_OBJECT
    stream = text.stream(ask.stop, reader, before, ask.skip_special_tokens, one_line)
    return stream, mask, budget, checks


def _needs_grammar(ask: GenerationRequest, expected: Expected) -> bool:
    """Without a grammar, gpt-oss calls its built-in tools although none is offered."""
    if expected.tools or expected.form:
        return True
    if ask.ignore_eos:  # an end token ends every grammar
        return False
    return bool(expected.withheld) or (expected.dialect is HARMONY and not prefill_of(ask))


def _expected(text: ModelText, ask: GenerationRequest, prompt: str) -> Expected:
    form = _enforceable_form(ask.form) if ask.form else None
    if ask.messages is None:
        return Expected(HERMES, form=form)
    required = bool(ask.tools) and ask.tool_choice == "required"
    if prefill_of(ask) and (form or required):
        raise BadRequest(
            "A final assistant message cannot be continued with structured output or a required "
            "tool call. Remove one of them.",
            "messages",
        )
    if prefill_of(ask) and text.dialect is HARMONY:
        return Expected(HARMONY, tokens=text.marks)  # the final channel holds no calls
    # A model that was not trained on tools, and is forced to call one, may never stop calling.
    default = text.knows_tools or not required
    parallel = default if ask.parallel_calls is None else ask.parallel_calls
    tools = tuple(enforceable_tool(tool, required) for tool in offered(ask))
    return Expected(
        text.dialect,
        tools,
        required,
        parallel and text.dialect.parallel,
        form,
        _thoughts(text, ask, prompt),
        bool(open_reasoning(text, ask, prompt)),
        withheld=() if tools else ask.tools,
        tokens=text.marks,
    )


def _enforceable_form(form: OutputFormat) -> OutputFormat:
    if form.kind != "json_schema":
        return in_lark(form)
    schema = ANY_OBJECT if form.value == {} else form.value
    schema = enforceable(schema, form.strict, "response_format", "the schema")
    return replace(form, value=without_dead_ends(schema, "response_format"))


def _mask(
    text: ModelText, expected: Expected, reader: OutputParser | None, host: AnswerHost
) -> Mask:
    """Build the mask that keeps an answer to its form, and calls to the schemas of their tools.
    Raises BadRequest."""
    with _MAKING_TABLE:
        if text.masking is None:
            with host.pausing():
                text.masking = Masking(text.tokenizer, text.manifest.shape.vocab, text.eos_tokens)
    param = "response_format" if expected.form else "tools"
    grammar = grammar_of(expected, text.masking.marks)
    if reader and expected.tools:
        return CallMask(text.masking, grammar, param, expected, reader)
    return Mask(text.masking, grammar, param)


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


class OutputProcessor:
    """Listens to one request on the scheduler thread, and turns its tokens into events."""

    def __init__(
        self,
        ask: GenerationRequest,
        text: ModelText,
        prepared: Prepared,
        sampler: Sampler,
        context: Context,
        echo: PromptEcho | None,
        sink: OutputSink,
        host: AnswerHost,
        check: Check,
    ) -> None:
        self._text = text
        self._stream, self._report = prepared.stream, prepared.report
        self._checks, self._check = prepared.checks, check
        self._sampler = sampler
        self._context = context
        self._echo = echo
        self._send = sink.send
        self._host = host
        self._is_json = ask.form is not None and ask.form.kind == "json_schema"
        self._json: list[OutputPiece] = []
        """With a JSON schema, this has the whole output, also that of earlier coordinators."""
        self._has_stop_tokens = bool(ask.stop_token_ids)
        self._requantized_max = 0
        self._generated_tokens = 0
        self._inherited_tokens = len(ask.relayed.tokens) if ask.relayed else 0
        self._is_relayed = ask.relayed is not None
        self._returns_tokens = ask.return_tokens
        self._lines = LineLimits(ask) if ask.indent_min or ask.decode_s_max else None
        self._report_due_s = 0.0
        self._sends_each_token = ask.stream or ask.logprobs is not None
        self._unsent: list[OutputPiece] = []
        self._unsent_tokens: list[int] = []
        self._unsent_logprobs: list[events.Logprob] = []

    def token(self, token: int) -> bool:
        if self._echo:
            self._echo.flush()
        self._generated_tokens += 1
        is_new = self._generated_tokens > self._inherited_tokens
        if is_new:
            self._count_token()
        self._requantized_max = max(self._requantized_max, self._host.requantized_experts)
        pieces, stopped = self._stream.push(token)
        pieces = self._within_lines(pieces, is_new)
        stopped |= bool(self._lines and self._lines.is_reached)
        if self._is_json:
            self._json += pieces
        if not is_new:
            return stopped
        if self._sampler.likely:
            logprob = convert(self._text.logprob(self._sampler.likely), events.Logprob)
            self._unsent_logprobs.append(logprob)
        self._unsent += pieces
        self._unsent_tokens.append(token)
        if self._sends_each_token:
            self._send_tokens()
        return stopped

    def _within_lines(self, pieces: list[OutputPiece], is_new: bool) -> list[OutputPiece]:
        if self._lines is None:
            return pieces
        text = self._lines.kept("".join(piece.text for piece in pieces), is_new)
        return [OutputPiece("text", text)] if text else []

    def _count_token(self) -> None:
        if not self._is_relayed:
            self._host.counts.tokens += 1
        if (now_s := time.monotonic()) >= self._report_due_s:
            self._report_due_s = now_s + REPORT_S
            self._send(events.DecodeProgress(self._generated_tokens))
            self._send_tokens()

    def _send_tokens(self) -> None:
        """Ids and log probabilities wait for their text. So does TokensSent, or a successor would
        never send them."""
        tokens = tuple(self._unsent_tokens)
        may_wait = self._returns_tokens or self._unsent_logprobs
        if may_wait and not self._unsent and len(tokens) < HELD_TOKENS_MAX:
            return
        self._send_text()
        if self._is_relayed and tokens:
            self._send(events.TokensSent(tokens))

    def _send_text(self) -> None:
        logprobs = tuple(self._unsent_logprobs)
        tokens = tuple(self._unsent_tokens) if self._returns_tokens else ()
        pieces, self._unsent, self._unsent_tokens, self._unsent_logprobs = self._unsent, [], [], []
        if (logprobs or tokens) and not any(piece.kind == "text" for piece in pieces):
            self._send(events.TextDelta("", logprobs, tokens))
        for kind, run in groupby(pieces, lambda piece: piece.kind):
            text = "".join(piece.text for piece in run)
            if kind == "text":
                self._send(events.TextDelta(text, logprobs, tokens))
                logprobs = tokens = ()
            else:
                self._send(events.Reasoning(text))

    def _send_calls(self, calls: Sequence[Parsed]) -> None:
        for index, (name, arguments) in enumerate(calls):
            call_id = "".join(secrets.choice(LETTERS) for _ in range(ID_LETTERS))
            self._send(events.CallBegun(index, call_id, name))
            self._send(events.Arguments(index, arguments))

    def done(self, request: Request, reason: FinishReason) -> None:
        if self._echo:
            # Evaluation harnesses expect an entry for the generated token, even if it is the end.
            if (likely := self._sampler.likely) and likely[0].token in request.eos_tokens:
                self._echo.add(likely)
            self._echo.flush()
        ending = self._stream.finish(cut=reason == "length")
        pieces = self._within_lines(ending.pieces, False)
        self._unsent += pieces
        text = "".join(piece.text for piece in (*self._json, *pieces) if piece.kind == "text")
        done = self._account(request, self._final_reason(reason, ending, text), ending)
        end = partial(self._end, done, ending.calls)
        if done.finish_reason != "length" and (
            values := self._checks.of_answer(text, ending.calls)
        ):
            self._check(values, end)
        else:
            end("")

    def _final_reason(self, reason: FinishReason, ending: Ending, text: str) -> events.FinishReason:
        if ending.calls:
            return "tool_calls"
        if ending.incomplete_call or (self._lines and self._lines.is_reached):
            return "length"
        if self._stream.stopped_by is not None:
            return "length" if self._is_json else "stop"
        return (
            "length" if self._is_json and self._has_stop_tokens and not _is_json(text) else reason
        )

    def _end(self, done: events.Done, calls: Sequence[Parsed], fault: str) -> None:
        """The last text has waited for the check, since a successor would send it again."""
        if fault and not calls:
            self._send(Failure.of(violation(fault)))
            return
        if fault:
            done, calls = replace(done, finish_reason="length", incomplete_call=True), ()
        self._send_text()
        self._send_calls(calls)
        self._send(done)

    def _account(
        self, request: Request, reason: events.FinishReason, ending: Ending
    ) -> events.Done:
        shape = self._text.manifest.shape
        report = self._report
        generated = request.tokens[len(request.prompt) :]
        return events.Done(
            finish_reason=reason,
            stop_sequence=self._stream.stopped_by if reason == "stop" else None,
            incomplete_call=ending.incomplete_call,
            dropped_messages=report.dropped_messages,
            dropped_files=report.dropped_files,
            shortened_descriptions=report.shortened_descriptions,
            omitted_attachments=report.omitted_attachments,
            ignored_fields=report.ignored_fields,
            context=(*report.context, *generated) if report.context else (),
            repeats=self._sampler.repeats,
            context_limit=self._context.reached(len(request.prompt) + request.generated),
            prompt_tokens=len(request.prompt),
            cached_tokens=min(request.stats.reused or 0, len(request.prompt)),
            devices=tuple(sorted(request.devices)),
            completion_tokens=request.generated,
            reasoning_tokens=self._stream.reasoning_tokens,
            reasoning_budget_reached=bool(self._sampler.budget and self._sampler.budget.is_reached),
            prefill_s=round(request.stats.prefill_s, 6),
            decode_s=round(request.stats.decode_s, 6),
            prefill_split=split_of(request.stats.prefill_usage),
            decode_split=split_of(request.stats.decode_usage) | request.stats.drafts(),
            stalls=[round(stall_s, 3) for stall_s in request.stalls.durations_s],
            wire=wire_of(request, shape),
            pruning=pruning_of(request) if request.kl_budget else None,
            gpu=request.stats.prefill_usage.gpu_passes + request.stats.decode_usage.gpu_passes > 0,
            onnxruntime_rows=request.stats.rows[RowCount.ONNXRUNTIME],
            requantized={
                "experts": max(self._requantized_max, self._host.requantized_experts),
                "of": shape.layers * shape.experts,
                "bits": REQUANTIZED_BITS,
            },
        )

    def failed(self, _request: Request, error: CoeldError) -> None:
        self._send(Failure.of(error))
