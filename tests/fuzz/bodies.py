"""Strategies for requests in every protocol. Most are valid, so that they reach the sampler."""

from typing import NamedTuple

from hypothesis import strategies as st

from lab.models.tiny_configs import VOCAB
from lab.models.tiny_vision import IMAGES
from tests.fuzz.grammars import (
    ALL_SCHEMAS,
    COUNTS,
    FRAGMENTS,
    GRAMMARS,
    KEYS,
    REGEXES,
    TEXTS,
    VALUES,
    damaged,
    large,
    merged,
    mostly,
    pick,
    record,
    some,
)
from tests.harness.protocols import BODIES, Json, Turn

PATHS = {
    "chat": "/v1/chat/completions",
    "text": "/v1/completions",
    "responses": "/v1/responses",
    "anthropic": "/v1/messages",
    "ollama": "/api/chat",
    "generate": "/api/generate",
    "llamacpp": "/completion",
    "infill": "/infill",
}


class Case(NamedTuple):
    protocol: str
    body: Json
    leaves_after: int | None = None
    """The client disconnects after this many lines of the response."""
    has_neighbour: bool = False
    """Another request runs meanwhile. Only a lone request gets drafts."""


FLAGS = st.booleans()
WORDS = mostly(TEXTS.map("Hi{}".format), mostly(TEXTS, pick("\ud83d", "ab " * 1500), 8))
TOKENS = mostly(st.integers(0, VOCAB - 1), COUNTS, 16)
TOKEN_LISTS = st.lists(TOKENS, min_size=1, max_size=4)
SHARES = pick(0, 5e-324, 1e-9, 0.5, 1 - 1e-16, 1)
LOGPROBS = pick(0, 1, 20)
BUDGETS = pick(0, 1, 3, 12, -1)
BIASES = st.dictionaries(TOKENS.map(str) | FRAGMENTS, pick(100, 8, -100, False), max_size=4)
SAMPLING = merged(
    record(seed=pick(0, 1, 2**63 - 1, -(2**63))),
    some(2, logit_bias=BIASES | st.just({'"}]': 8}), stop=st.lists(TEXTS, max_size=3)),
    some(
        5,
        temperature=pick(0, 5e-324, 1e-6, 1, 2),
        top_k=pick(0, 1, 5, VOCAB, 1 << 24),
        repeat_penalty=pick(0.1, 1.1, 10),
        repeat_last_n=pick(-1, 0, 1, 1 << 24),
        stop_token_ids=TOKEN_LISTS,
        x_coeld=some(2, kl_budget=SHARES, repetition_guard=FLAGS, schema_descriptions=FLAGS),
        **dict.fromkeys(("top_p", "min_p"), SHARES),
        **dict.fromkeys(("frequency_penalty", "presence_penalty"), pick(-2, 2)),
        **dict.fromkeys(("temperature_last", "ignore_eos", "skip_special_tokens"), FLAGS),
    ),
)
TEMPLATE_VARIABLES = pick("enable_thinking", "reasoning_effort", "messages", "tools", "controls")
REASONING = merged(
    some(1, reasoning_budget_tokens=BUDGETS),
    mostly(record(), record(chat_template_kwargs=st.dictionaries(TEMPLATE_VARIABLES, VALUES))),
)
FORMAT = record(type="json_schema", schema=ALL_SCHEMAS, strict=FLAGS)
FORMS = some(
    1,
    grammar=GRAMMARS,
    regex=mostly(REGEXES, large("regex")),
    guided_choice=st.lists(TEXTS, max_size=3),
    response_format=record(type="json_schema", json_schema=FORMAT) | record(type="json_object"),
)
NAMES = pick("f", "f.g", "é/1")
TOOLS = st.lists(
    record(name=NAMES, description=TEXTS, parameters=ALL_SCHEMAS, strict=pick(False, False, True)),
    max_size=2,
    unique_by=lambda tool: tool["name"],
)
_IDS, _PARTS = pick("a", "b", ""), st.lists(WORDS, min_size=1, max_size=2)
_CALLS = st.lists(st.tuples(_IDS, NAMES, st.dictionaries(KEYS, VALUES, max_size=2)), max_size=2)
_IMAGES = mostly(st.just([]), pick([IMAGES[0]], [IMAGES[1][:99]], [*IMAGES]), 24)
_QUESTIONS = st.builds(Turn, st.just("user"), _PARTS, _IMAGES)
_TURNS = st.one_of(
    _QUESTIONS,
    st.builds(Turn, pick("system", "tool"), _PARTS, call_id=_IDS),
    st.builds(Turn, st.just("assistant"), _PARTS, thoughts=_PARTS | st.just([]), calls=_CALLS),
)
_LAST_TURNS = mostly(_QUESTIONS, _TURNS, 3)
_OLLAMA = some(3, format=ALL_SCHEMAS | pick("json"), logprobs=FLAGS, truncate=FLAGS, shift=FLAGS)
_LLAMACPP = merged(
    FORMS,
    some(3, n_probs=LOGPROBS, n_indent=COUNTS, n_cmpl=pick(2), samplers=pick("kt", "i", "etkpm")),
    some(1, return_tokens=FLAGS, return_progress=FLAGS, response_fields=st.lists(TEXTS)),
)
OWN_FIELDS = {
    "chat": merged(
        FORMS,
        some(2, n=pick(2), logprobs=FLAGS, top_logprobs=LOGPROBS, documents=_PARTS),
        some(2, continue_final_message=FLAGS, truncate=FLAGS, parallel_tool_calls=FLAGS),
    ),
    "text": merged(
        FORMS,
        record(prompt=WORDS | TOKEN_LISTS | _PARTS),
        some(3, echo=FLAGS, logprobs=LOGPROBS, n=pick(2), suffix=TEXTS),
    ),
    "responses": some(
        3, text=record(format=FORMAT), top_logprobs=LOGPROBS, metadata=record(a=VALUES)
    ),
    "anthropic": some(
        3,
        output_config=record(format=FORMAT),
        thinking=record(type="enabled", budget_tokens=BUDGETS),
        stop_sequences=_PARTS,
    ),
    "ollama": _OLLAMA,
    "generate": merged(
        _OLLAMA,
        record(prompt=WORDS),
        some(1, raw=FLAGS, system=TEXTS, context=TOKEN_LISTS, suffix=TEXTS, think=FLAGS),
    ),
    "llamacpp": merged(_LLAMACPP, record(prompt=WORDS | st.tuples(TOKENS | WORDS, WORDS))),
    "infill": merged(
        _LLAMACPP,
        record(input_prefix=WORDS, input_suffix=TEXTS),
        some(1, input_extra=st.lists(record(filename=TEXTS, text=TEXTS), max_size=2)),
    ),
}


def _tool_choices(protocol: str, name: str):
    if protocol == "anthropic":
        return record(type=pick("any", "auto", "tool", "none"), name=name)
    named = {"type": "function"} | (
        {"function": {"name": name}} if protocol == "chat" else {"name": name}
    )
    allowed = {"mode": "required", "tools": [named]}
    allowed = {"allowed_tools": allowed} if protocol == "chat" else allowed
    return pick("required", "auto", "none", named, {"type": "allowed_tools"} | allowed)


@st.composite
def cases(draw, is_cached: bool) -> Case:
    protocol = draw(pick("chat", *PATHS))
    body, options = {"model": "tiny", "stream": draw(FLAGS)}, draw(SAMPLING)
    if protocol in BODIES:
        turns = [*draw(st.lists(_TURNS, max_size=3)), draw(_LAST_TURNS)]
        body |= BODIES[protocol](turns, tools := draw(TOOLS)[: draw(pick(0, 1, 1, 2))], draw(FLAGS))
        options |= draw(REASONING)
        if tools:
            body["tool_choice"] = draw(_tool_choices(protocol, tools[0]["name"]))
    tokens = draw(pick(*[12, 24, 48] * 10, 1, 400))
    if is_ollama := protocol in ("ollama", "generate"):
        body["options"] = options | {"num_predict": tokens, "num_ctx": draw(pick(*[0] * 6, 1, 300))}
    else:
        body |= options | {"max_output_tokens" if protocol == "responses" else "max_tokens": tokens}
    body |= draw(OWN_FIELDS[protocol])
    if body["stream"] and protocol in ("chat", "text"):  # the usage counts the drafts
        body["stream_options"] = {"include_usage": True}
    body = body if draw(st.integers(0, 5)) else draw(damaged(body))
    if is_ollama and not is_cached and not isinstance(body.get("options"), dict):
        body["options"] = options
    if not is_cached:
        (body["options"] if is_ollama else body)["cache_prompt"] = False
    return Case(
        protocol,
        body,
        draw(pick(*[None] * 20, 0, 1, 3, 6)),
        draw(pick(False, False, True)),
    )
