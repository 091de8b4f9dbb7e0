"""Parses request bodies: from JSON to what the engine is asked, with errors that name the field.

OpenAI's request is the common form: the other protocols translate theirs into it. Pure.

What would change the answer is checked or refused: types, ranges, roles, and the fields listed in
unsupported.py. Other fields are ignored, as by OpenAI, and reported (ignored.py). `x_coeld` holds
our own options.
"""

import contextlib
import json
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import Meta, Struct, field
from msgspec.structs import replace

from coeld.agent.api.openai.budgets import BUDGET_FIELDS, Budget, first_budget, nested_budgets
from coeld.agent.api.openai.forms import FormatFields, ToolFields, form_of, tools_of
from coeld.agent.api.openai.ignored import report, undeclared
from coeld.agent.api.openai.limits import in_words
from coeld.agent.api.openai.logit_bias import LogitBias, biases_of
from coeld.agent.api.openai.messages import ChatMessage, conversation
from coeld.agent.api.openai.nulls import Fields, present, without_nulls
from coeld.agent.api.openai.samplers import INFILL, sampler_fields, steps_of
from coeld.agent.api.openai.unsupported import EVERYWHERE, NEUTRAL, REMEDIES
from coeld.constraint_limits.check import check_limits
from coeld.errors import BadRequest
from coeld.wire.defaults import Defaults
from coeld.wire.images import marks_in
from coeld.wire.nesting import values_by_depth
from coeld.wire.requests import GenerationRequest, Message

Kind = Literal["chat", "text"]
T = TypeVar("T")

KL_BUDGET_MAX: Final = 1.0
"""Beyond this many nats per token, the answer would be another model's."""
ANSWERS_MAX: Final = 128
"""One request may ask for this many."""
STOPS_MAX: Final = 1024
MESSAGES_MAX: Final = 4096
DOCUMENTS_MAX: Final = 1 << 15
DROPPED_TOGETHER: Final = 512
"""Surplus messages are dropped in such steps, so that a growing chat keeps its cached prefix."""
HOSTED_OMITTED: Final = "[Omitted from this conversation: %s.]"
"""Replaces a web search or the like in a conversation that began with another provider. It is a
system message, because models imitate what they find in an assistant's."""
CONTAINERS_MAX: Final = 1 << 17
"""A body may have this many JSON objects and arrays. Each takes some 200 bytes once it is
parsed."""
DEPTH_MAX: Final = 256
"""JSON may be nested this deep. Templates and the engine process them recursively."""
STRING_OR_OPENING: Final = re.compile(rb'"[^"]*"|([{\[])')
SURROGATE: Final = re.compile("[\ud800-\udfff]")
UNSET: Final = ("max_tokens", "max_completion_tokens", "n_predict", "top_k", "seed")
"""In these fields -1 means "not set", as for llama.cpp and vLLM."""
OVERRIDES: Final = {
    **dict.fromkeys(("max_tokens", "max_completion_tokens", "n_predict"), "num_predict"),
    **{name: name for name in ("top_k", "seed", "stop", "repeat_last_n")},
    **dict.fromkeys(("continue_final_message", "add_generation_prompt"), "continue_final_message"),
}
"""Maps fields to the alias defaults that they override, even with a value such as -1 or []."""
REASONING_VARIABLES: Final = frozenset(("enable_thinking", "thinking", "reasoning_effort"))
FORMAT_FIELDS: Final = frozenset(FormatFields.__struct_fields__)
TOOL_FIELDS: Final = frozenset(ToolFields.__struct_fields__)
AS_THEY_ARE: Final = (
    *("temperature", "top_p", "top_k", "min_p", "frequency_penalty", "presence_penalty"),
    *("cache_prompt", "cache_salt", "ignore_eos", "stop_token_ids"),
    *("temperature_last", "skip_special_tokens"),
)
"""The engine knows these fields by the same name."""
SHARED: Final = frozenset((
    *AS_THEY_ARE, *EVERYWHERE, "repetition_penalty", "repeat_penalty", "repeat_last_n", "seed",
    "stop", "echo", "logit_bias", "chat_template_kwargs", "x_coeld", *BUDGET_FIELDS,
    "reasoning_budget_message", "samplers",
))  # fmt: skip
"""The other protocols accept, or refuse, these fields under the same name."""
REPEAT_LAST_N: Final = 64
"""This is the default of llama.cpp and Ollama."""

Count = Annotated[int, Meta(ge=1, le=1 << 24)]
"""Counts tokens. A number larger than any context is a mistake."""
Stop = Annotated[str, Meta(max_length=1024)]
Penalty = Annotated[float, Meta(ge=-2, le=2)]
Factor = Annotated[float, Meta(ge=0.1, le=10)]
Share = Annotated[float, Meta(ge=0, le=1)]


class StreamOptions(Struct):
    include_usage: bool | None = None


class Ours(Struct, frozen=True):
    """Holds `x_coeld`. `kl_budget` is what the answer may lose on slow links, or None for the
    default."""

    kl_budget: Annotated[float, Meta(ge=0, le=KL_BUDGET_MAX)] | None = None
    repetition_guard: bool = True
    schema_descriptions: bool | None = None
    truncate_ahead: bool = False
    strict: bool = False
    alias_defaults: bool = True
    reasoning_budget_tokens: Budget | None = None


class OpenAiBody(FormatFields, kw_only=True):
    """Holds the fields that both kinds of requests have."""

    model: str | None = None
    stream: bool = False
    stream_options: StreamOptions | None = None
    return_progress: bool = False
    n: Annotated[int, Meta(ge=1, le=ANSWERS_MAX)] = 1
    max_tokens: Count | None = None
    max_completion_tokens: Count | None = None
    n_predict: Annotated[int, Meta(ge=0, le=1 << 24)] | None = None
    temperature: Annotated[float, Meta(ge=0, le=2)] | None = None
    top_p: Share | None = None
    top_k: Annotated[int, Meta(ge=0, le=1 << 24)] | None = None
    min_p: Share | None = None
    temperature_last: bool | None = None
    repetition_penalty: Factor | None = None
    repeat_penalty: Factor | None = None
    repeat_last_n: Annotated[int, Meta(ge=-1, le=1 << 24)] | None = None
    frequency_penalty: Penalty | None = None
    presence_penalty: Penalty | None = None
    logit_bias: LogitBias = field(default_factory=dict)
    seed: Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] | None = None
    stop: Stop | Annotated[list[Stop], Meta(max_length=STOPS_MAX)] = field(default_factory=list)
    stop_token_ids: Annotated[tuple[int, ...], Meta(max_length=STOPS_MAX)] = ()
    ignore_eos: bool = False
    skip_special_tokens: bool = True
    cache_prompt: bool = True
    cache_salt: Annotated[str, Meta(max_length=1024)] = ""
    x_coeld: Ours = Ours()


class ChatBody(OpenAiBody, kw_only=True):
    """Holds a request to /v1/chat/completions."""

    messages: Annotated[list[ChatMessage], Meta(min_length=1)]
    documents: Annotated[list[str | Fields], Meta(max_length=DOCUMENTS_MAX)] = field(
        default_factory=list
    )
    continue_final_message: bool = False
    add_generation_prompt: bool = True
    truncate: bool | None = None
    logprobs: bool = False
    top_logprobs: Annotated[int, Meta(ge=0, le=20)] = 0


class CompletionBody(OpenAiBody, kw_only=True):
    """Holds a request to /v1/completions."""

    prompt: str | Annotated[list[str | int | list[int]], Meta(min_length=1)]
    """Holds texts, or their tokens."""
    suffix: str = ""
    echo: bool = False
    max_tokens: Annotated[int, Meta(ge=0, le=1 << 24)] | None = None
    logprobs: Annotated[int, Meta(ge=0, le=20)] | None = None


class ParsedBody(NamedTuple):
    """Holds a checked request."""

    kind: Kind
    model: str | None
    stream: bool
    include_usage: bool
    asks: tuple[GenerationRequest, ...]
    """The engine answers these, one after the other."""
    prompts: int = 1
    """Counts the different prompts among them."""
    functions: bool = False
    """Tools were given as `functions`, and calls of them are expected as `function_call`."""
    return_progress: bool = False
    """A stream reports the progress of the prefill."""
    overrides: frozenset[str] = frozenset()
    """These defaults of an alias do not apply. `asks` cannot tell "off" from "absent"."""

    def amended(self, **fields: Any) -> "ParsedBody":
        """Return a copy in which all `asks` have these fields."""
        return self._replace(asks=tuple(replace(ask, **fields) for ask in self.asks))

    def overriding(self, **given: bool) -> "ParsedBody":
        """Return a copy that also overrides the defaults for which `given` is true."""
        return self._replace(overrides=self.overrides.union(filter(given.get, given)))


def parse(kind: Kind, body: bytes | dict[str, Any], ignored: Iterable[str] = ()) -> ParsedBody:
    """Parse a request body, or another protocol's request in OpenAI's form, whose translation has
    `ignored` some fields. Raises BadRequest, naming the field."""
    given = json_object(body) if isinstance(body, bytes) else body
    value = present(given)
    for name in UNSET if kind == "chat" else (*UNSET, *BUDGET_FIELDS):
        if value.get(name) == -1:
            del value[name]
    refuse_unsupported(value, NEUTRAL[kind])
    if steps := steps_of(value.pop("samplers", None) or ""):
        value |= sampler_fields(steps, value)
        ignored = [*ignored, f"samplers.{INFILL}"] if INFILL in steps else ignored
    params = typed(value, ChatBody) if kind == "chat" else typed(value, CompletionBody)
    options = params.stream_options
    if options and not params.stream:
        raise BadRequest("stream_options is only allowed with stream: true.", "stream_options")
    include_usage = bool(options and options.include_usage)
    ignored = [*ignored, *_without_effect(params, given)]
    if isinstance(params, CompletionBody):
        sources: list[dict[str, Any]] = [
            source | {"echo": params.echo} for source in _texts(params)
        ]
        ignored += undeclared(value, params, NEUTRAL[kind])
    else:
        sources = [_chat(params)]
        ignored += undeclared(value, params, {*NEUTRAL[kind], *TOOL_FIELDS, "store"})
        if tool_fields := {name: value[name] for name in value if name in TOOL_FIELDS}:
            tools = typed(tool_fields, ToolFields)
            sources[0] |= tools_of(tools)
            ignored += [*undeclared(tool_fields, tools), *tools.unused()]
        if (budget := first_budget(params.x_coeld.reasoning_budget_tokens)) is not None:
            sources[0]["reasoning_budget_tokens"] = budget
    reported = report(ignored)
    form = form_of(params, _loader()) if value.keys() & FORMAT_FIELDS else None
    common = biases_of(params.logit_bias)
    common |= {"form": form, "ignored_fields": reported}
    asks = tuple(
        GenerationRequest(**source, **_sampling(params, i), **common)
        for source in sources
        for i in range(params.n)
    )
    check_limits(asks[0])
    return ParsedBody(
        kind,
        params.model,
        params.stream,
        include_usage,
        asks,
        prompts=len(sources),
        functions=bool(value.get("functions")),
        return_progress=params.return_progress,
        overrides=frozenset(_overrides(given, params, asks[0])),
    )


def _overrides(given: dict[str, Any], params: OpenAiBody, ask: GenerationRequest) -> Iterator[str]:
    if not params.x_coeld.alias_defaults:
        yield from Defaults.__struct_fields__
    yield from (default for name, default in OVERRIDES.items() if given.get(name) is not None)
    if ask.effort or ask.template.keys() & REASONING_VARIABLES:
        yield "think"


def shared(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of another protocol's request that need no translation."""
    return {name: value for name, value in fields.items() if name in SHARED} | nested_budgets(
        fields
    )


def refuse_unsupported(value: dict[str, Any], neutral: dict[str, tuple[Any, ...]]) -> None:
    for name, harmless in neutral.items():
        found = value.get(name)
        if found is None or any(found == one and type(found) is type(one) for one in harmless):
            continue
        text = "is not supported here, and ignoring it would change the answer: leave it out."
        raise BadRequest(f"{name} {text} {REMEDIES.get(name, '')}".rstrip(), name)


def _without_effect(params: ChatBody | CompletionBody, given: dict[str, Any]) -> Iterator[str]:
    """Yield the known fields that have no effect in this request."""
    limit = _max_tokens(params)
    unused: dict[str, object] = {
        "max_tokens": params.max_tokens not in (None, limit),
        "n_predict": params.n_predict not in (None, limit),
        "top_k": given.get("top_k") == -1,  # llama.cpp and vLLM read this as "off"
        "return_progress": params.return_progress and not params.stream,
        "store": given.get("store"),
    }
    if isinstance(params, ChatBody):
        unused["top_logprobs"] = params.top_logprobs and not params.logprobs
        if params.messages[-1].role != "assistant":
            unused["continue_final_message"] = params.continue_final_message
        yield from (f"messages[].{name}" for turn in params.messages for name in turn.unused())
    else:
        unused["x_coeld.schema_descriptions"] = params.x_coeld.schema_descriptions
        unused["x_coeld.reasoning_budget_tokens"] = params.x_coeld.reasoning_budget_tokens
        if params.echo and params.logprobs is not None:
            unused["x_coeld.kl_budget"] = params.x_coeld.kl_budget
    yield from (name for name, is_unused in unused.items() if is_unused)


def _max_tokens(params: OpenAiBody) -> int | None:
    limits = params.max_completion_tokens, params.max_tokens, params.n_predict
    return next((limit for limit in limits if limit is not None), None)


def _chat(params: ChatBody) -> dict[str, Any]:
    if not params.continue_final_message:
        given = {"add_generation_prompt": params.add_generation_prompt}
        refuse_unsupported(given, {"add_generation_prompt": (True,)})
    documents = ({"text": one} if isinstance(one, str) else one for one in params.documents)
    truncate = params.x_coeld.truncate_ahead or params.truncate
    messages, images, low_detail = conversation(params.messages, _loader())
    kept = _newest(messages) if truncate else messages
    if len(kept) > MESSAGES_MAX:
        text = f"messages: there are {len(messages)}, and the limit is {MESSAGES_MAX}. Send fewer."
        advice = " Chat Completions and Ollama's routes drop the oldest with truncate: true."
        raise BadRequest(text if truncate else text + advice, "messages")
    if len(kept) < len(messages):
        shown = {mark for one in kept for mark in marks_in(one.content, images)}
        images = {mark: data for mark, data in images.items() if mark in shown}
    return {
        "messages": kept,
        "dropped_messages": len(messages) - len(kept),
        "images": images,
        "low_detail": tuple(mark for mark in low_detail if mark in images),
        "documents": tuple(documents),
        "continue_final": params.continue_final_message,
        "truncate": truncate,
        "truncate_ahead": params.x_coeld.truncate_ahead,
        "schema_descriptions": params.x_coeld.schema_descriptions,
    }


def _newest(messages: tuple[Message, ...]) -> tuple[Message, ...]:
    """Drop the oldest turns beyond MESSAGES_MAX. As when the engine drops turns, system messages
    and the last question stay, and the rest begins at a question or at a call after the last."""
    if len(messages) <= MESSAGES_MAX:
        return messages
    question = max((at for at, one in enumerate(messages) if one.role == "user"), default=0)
    fixed = {question, *(at for at, one in enumerate(messages) if one.role == "system")}
    surplus = len(messages) + len(fixed) - MESSAGES_MAX
    starts = (
        at
        for at in range(surplus + -surplus % DROPPED_TOGETHER, len(messages))
        if messages[at].role == "user" or (at > question and messages[at].role == "assistant")
    )
    cut = next(starts, 0)
    return tuple(one for at, one in enumerate(messages) if at >= cut or at in fixed)


def _texts(params: CompletionBody) -> list[dict[str, Any]]:
    """Return the prompts that are to be continued."""
    prompts = [params.prompt] if isinstance(params.prompt, str) else params.prompt
    are_tokens = all(isinstance(one, int) for one in prompts)
    if not are_tokens and params.n * len(prompts) > ANSWERS_MAX:
        raise BadRequest(f"n: at most {ANSWERS_MAX} answers in all.", "n")
    if params.max_tokens == 0 and not params.echo:
        raise BadRequest("max_tokens: 0 is only allowed with echo: true.", "max_tokens")
    if params.suffix:
        if params.echo:
            raise BadRequest("echo cannot be combined with suffix: leave one out.", "echo")
        if not all(isinstance(one, str) for one in prompts):
            raise BadRequest("suffix: the prompt must be text, not tokens.", "suffix")
        return [{"prompt": one, "suffix": params.suffix} for one in prompts]
    if are_tokens:
        return [{"prompt": tuple(prompts)}]
    return [{"prompt": _prompt(one)} for one in prompts]


def _prompt(one: str | int | list[int]) -> str | tuple[int, ...]:
    if isinstance(one, int) or not one:
        raise BadRequest("prompt: give one text, texts, or lists of tokens; none empty.", "prompt")
    return one if isinstance(one, str) else tuple(one)


def _sampling(params: ChatBody | CompletionBody, number: int) -> dict[str, Any]:
    """Return the sampling options for answer `number`, which gets a seed of its own."""
    stop = [params.stop] if isinstance(params.stop, str) else params.stop
    if isinstance(params, ChatBody):
        logprobs = params.top_logprobs if params.logprobs else None
    else:
        logprobs = params.logprobs
    return {name: getattr(params, name) for name in AS_THEY_ARE} | {
        "max_tokens": _max_tokens(params),
        **_repetition(params),
        "repetition_guard": params.x_coeld.repetition_guard,
        "seed": None if params.seed is None else params.seed + number,
        "stop": tuple(text for text in stop if text),
        "logprobs": logprobs,
        "kl_budget": params.x_coeld.kl_budget,
        "strict": params.x_coeld.strict,
    }


def _repetition(params: OpenAiBody) -> dict[str, Any]:
    """vLLM's `repetition_penalty` covers all tokens, llama.cpp's `repeat_penalty` the last 64."""
    whole, recent, window = params.repetition_penalty, params.repeat_penalty, params.repeat_last_n
    if len({whole, recent} - {None, 1}) > 1:
        text = "repeat_penalty and repetition_penalty differ: leave one out."
        raise BadRequest(text, "repeat_penalty")
    windowed = recent is not None and whole in (None, 1)
    if windowed and window is None:
        window = REPEAT_LAST_N
    return {
        "repetition_penalty": recent if windowed else whole,
        "penalty_window": 1 << 24 if window == -1 else window,
    }


def read(body: bytes, kind: type[T]) -> T:
    """Decode a body as `kind`. Raises BadRequest."""
    return typed(json_object(body), kind)


def json_object(body: bytes) -> dict[str, Any]:
    """Raises BadRequest."""
    brackets = body.count(b"{") + body.count(b"[")
    if brackets > CONTAINERS_MAX and _containers(body) > CONTAINERS_MAX:
        raise BadRequest(
            f"The body has more than {CONTAINERS_MAX} JSON objects and arrays. Send fewer "
            f"messages (at most {MESSAGES_MAX}), tools or inputs."
        )
    try:
        value = loads(body)
    except UnicodeDecodeError as exc:
        text = f"The body is not valid JSON: byte {exc.start} is not valid {exc.encoding.upper()}."
        raise BadRequest(f"{text} Encode it as UTF-8.") from exc
    except ValueError as exc:
        raise BadRequest(f"The body is not valid JSON: {exc}.") from exc
    if not isinstance(value, dict):
        raise BadRequest("The body must be a JSON object.")
    return value


def _containers(text: bytes) -> int:
    """Count the objects and arrays of a JSON text, up to one more than CONTAINERS_MAX."""
    unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    openings = (found for found in STRING_OR_OPENING.finditer(unescaped) if found.lastindex)
    return sum(1 for _ in islice(openings, CONTAINERS_MAX + 1))


def _loader() -> Callable[[str], Any]:
    """Return a `loads` for JSON within strings. All its texts share the limit of a body."""
    left = CONTAINERS_MAX

    def load(text: str) -> Any:
        nonlocal left
        if left < 0 or (left := left - _containers(text.encode())) < 0:
            raise ValueError(f"it has more than {CONTAINERS_MAX} objects and arrays")
        return loads(text)

    return load


def loads(text: str | bytes) -> Any:
    """Parse JSON. Lone surrogates, which a client leaves when it cuts a string inside an emoji and
    which no tokenizer accepts, become U+FFFD. Numbers stay finite. Raises ValueError."""
    with contextlib.suppress(RecursionError):
        try:
            value = msgspec.json.decode(text)  # json would copy it, at up to 4 bytes a character
        except (msgspec.DecodeError, ValueError):  # surrogates, UTF-16, a BOM, or an error
            value = json.loads(text, parse_constant=_reject_constant, parse_float=_finite)
            value = _without_surrogates(value)
        if len([*islice(values_by_depth(value), DEPTH_MAX + 1)]) <= DEPTH_MAX:
            return value
    raise ValueError(f"objects and arrays are nested deeper than the limit of {DEPTH_MAX} levels")


def _finite(text: str) -> float:
    return max(-sys.float_info.max, min(float(text), sys.float_info.max))


def _reject_constant(text: str) -> None:
    raise ValueError(f"{text} is not a JSON number")


def _without_surrogates(value: Any) -> Any:
    if isinstance(value, str):
        return value if value.isascii() else SURROGATE.sub("\ufffd", value)
    if isinstance(value, list):
        return [*map(_without_surrogates, value)]
    if isinstance(value, dict):
        return {_without_surrogates(key): _without_surrogates(one) for key, one in value.items()}
    return value


def typed(value: dict[str, Any], kind: type[T], path: str = "") -> T:
    """Validate an object found at `path` in the body. Null fields count as absent at any depth, and
    5.0 as 5. Raises BadRequest."""
    try:
        return msgspec.convert(without_nulls(value, kind), kind, str_keys=True)
    except msgspec.ValidationError as exc:
        what, _, where = str(exc).partition(" - at ")
        param = (path + where.rpartition("`$")[2]).strip("`.").removesuffix("[...]")
        if missing := re.search("field `(.+)`", what):
            param = f"{param}.{missing[1]}".lstrip(".")
        raise BadRequest(f"{param}: {in_words(what)}.", param or None) from None
