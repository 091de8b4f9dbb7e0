"""Translates llama.cpp's /completion and /infill into OpenAI's requests. Pure."""

from collections.abc import Iterator
from typing import Annotated, Any, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from coeld.agent.api.openai import request as openai
from coeld.agent.api.openai.ignored import undeclared
from coeld.agent.api.openai.nulls import present
from coeld.agent.api.openai.request import ParsedBody, typed
from coeld.agent.api.openai.unsupported import EMPTY, OFF
from coeld.errors import BadRequest
from coeld.wire.requests import SourceFile

PASSED_ON: Final = (
    openai.SHARED - {"n_probs", "echo", "chat_template_kwargs"}
    | openai.FORMAT_FIELDS
    | {"model", "stream", "return_progress", "n", "max_tokens", "max_completion_tokens"}
)
"""These fields mean the same in OpenAI's request."""
UNSUPPORTED: Final[dict[str, tuple[Any, ...]]] = {
    "generation_prompt": EMPTY,
    "grammar_lazy": (False,),
    "image_data": EMPTY,
    "min_keep": (*OFF, 1),
    "post_sampling_probs": (False,),
    "adaptive_target": (-1, -1.0, -0.01),
}
"""Maps further fields that would change the answer to their harmless values."""
RANDOM_SEED: Final = 0xFFFFFFFF
"""llama.cpp takes this seed, like -1, for "not set"."""
FIELDS_MAX: Final = 64
FILES_MAX: Final = 1024

Prompt = str | tuple[int | str, ...]


class PromptObject(Struct):
    prompt_string: str
    multimodal_data: Any = None


class NativeBody(Struct, kw_only=True):
    """Holds the fields of both routes that need translating."""

    n_predict: Annotated[int, Meta(ge=-2, le=1 << 24)] | None = None
    n_cmpl: Annotated[int, Meta(ge=1, le=openai.ANSWERS_MAX)] | None = None
    n_probs: Annotated[int, Meta(ge=0, le=20)] = 0
    n_indent: Annotated[int, Meta(ge=0, le=1 << 24)] = 0
    t_max_predict_ms: Annotated[float, Meta(le=1e12)] = 0
    return_tokens: bool = False
    response_fields: Annotated[list[str], Meta(max_length=FIELDS_MAX)] = []


class NativeCompletionBody(NativeBody, kw_only=True):
    prompt: str | PromptObject | list[int | str | list[int | str] | PromptObject]


class InfillBody(NativeBody, kw_only=True):
    input_prefix: str
    input_suffix: str
    input_extra: Annotated[list[SourceFile], Meta(max_length=FILES_MAX)] = []
    prompt: str = ""
    """This is the current line, between the prefix and the cursor."""


def parse_completion(fields: dict[str, Any]) -> tuple[ParsedBody, NativeBody]:
    """Raises BadRequest."""
    body = typed(fields, NativeCompletionBody)
    sources = [{"prompt": prompt} for prompt in _prompts(body)]
    return _parse(fields, body, sources), body


def parse_infill(fields: dict[str, Any]) -> tuple[ParsedBody, NativeBody]:
    """Raises BadRequest."""
    body = typed(fields, InfillBody)
    source = {"prompt": body.input_prefix + body.prompt, "suffix": body.input_suffix}
    return _parse(fields, body, [source | {"files": tuple(body.input_extra)}]), body


def _parse(fields: dict[str, Any], body: NativeBody, sources: list[dict[str, Any]]) -> ParsedBody:
    """`sources` has the fields of each prompt, which OpenAI's request cannot carry."""
    openai.refuse_unsupported(fields, UNSUPPORTED)
    given = {name: value for name, value in present(fields).items() if name in PASSED_ON}
    if given.get("seed") == RANDOM_SEED:
        given["seed"] = -1
    if given.get("top_k") == -1:
        given["top_k"] = 0
    if body.n_predict is not None:
        given |= {"max_tokens": body.n_predict if body.n_predict > 0 else -1}
        given |= {"max_completion_tokens": None}
    given |= present({"n": body.n_cmpl, "logprobs": body.n_probs or None})
    defaults = {"temperature_last": True, "prompt": ["."] * len(sources)}
    ignored = undeclared(fields, body, {*PASSED_ON, *UNSUPPORTED})
    parsed = openai.parse("text", defaults | given, ignored)
    choices = len(parsed.asks) // len(sources)
    asks = (replace(ask, **sources[at // choices]) for at, ask in enumerate(parsed.asks))
    return parsed._replace(asks=tuple(asks)).amended(
        bans_eos=parsed.asks[0].ignore_eos,
        indent_min=body.n_indent,
        decode_s_max=max(0, body.t_max_predict_ms) / 1000,
        return_tokens=body.return_tokens or parsed.stream,
        **({"max_tokens": 0} if body.n_predict == 0 else {}),
    )


def _prompts(body: NativeCompletionBody) -> Iterator[Prompt]:
    """A list with a token in it is one prompt, and any other list has several."""
    given = body.prompt
    if not isinstance(given, list):
        yield _prompt(given)
    elif given and not any(isinstance(one, int) for one in given):
        yield from (_prompt(one) for one in given if not isinstance(one, int))
    else:
        parts = [one for one in given if isinstance(one, int | str)]
        if len(parts) < len(given) or not parts:
            raise BadRequest("prompt: give a text, tokens, or a list of such prompts.", "prompt")
        yield _prompt(parts)


def _prompt(given: str | list[int | str] | PromptObject) -> Prompt:
    if isinstance(given, list):
        if any(isinstance(one, int) and not 0 <= one < 1 << 31 for one in given):
            raise BadRequest("prompt: a number in it is no token id.", "prompt")
        return tuple(given)
    if isinstance(given, str):
        return given
    if given.multimodal_data:
        raise BadRequest(
            "prompt.multimodal_data is not supported here. Send images to /v1/chat/completions.",
            "prompt.multimodal_data",
        )
    return given.prompt_string
