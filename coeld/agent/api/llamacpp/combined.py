"""Serves /completions, which llama.cpp's clients share with OpenAI's whose base URL lacks /v1.

Replies and chunks have the fields of both formats. The body decides what cannot be combined:
whether several answers are a list, how a stream ends, and what some sampling options mean. Pure.
"""

from typing import Any, Final

from msgspec.structs import replace

from coeld.agent.api.exchange import Exchange
from coeld.agent.api.llamacpp.answer import NativeCompletion
from coeld.agent.api.llamacpp.request import UNSUPPORTED, NativeBody, parse_completion
from coeld.agent.api.openai.answer import Completions, event
from coeld.agent.api.openai.nulls import present
from coeld.agent.api.openai.request import ParsedBody, json_object, parse
from coeld.errors import CoeldError
from coeld.wire.requests import AnswerEvent, TextDelta

ONLY_LLAMACPP: Final = frozenset((
    *NativeBody.__struct_fields__, *UNSUPPORTED, "samplers",
    "cache_prompt", "id_slot", "slot_id", "n_keep", "n_discard", "n_cache_reuse", "lora",
    "t_max_prompt_ms", "timings_per_token", "return_progress", "grammar", "json_schema",
    "grammar_triggers", "preserved_tokens", "repeat_penalty", "repeat_last_n", "penalize_nl",
    "typical_p", "tfs_z", "top_n_sigma", "mirostat", "mirostat_tau", "mirostat_eta",
    "dynatemp_range", "dynatemp_exponent", "xtc_probability", "xtc_threshold", "dry_multiplier",
    "dry_base", "dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers",
))  # fmt: skip
"""Neither OpenAI nor vLLM has these fields."""


class CombinedCompletion(Exchange):
    def __init__(self, body: bytes) -> None:
        fields = json_object(body)
        self.parsed, native = _parse(fields)
        self._openai = Completions("text", self.parsed)
        self._native = NativeCompletion(self.parsed, native or NativeBody())
        self._preferred: Exchange = self._native if native else self._openai
        self._wants_logprobs = fields.get("logprobs") is not None
        self._wants_n_probs = bool(native and native.n_probs)

    def begin(self, ident: str, now_s: float, model: str) -> None:
        for each in self._openai, self._native:
            each.asks = self.asks
            each.begin(ident, now_s, model)

    def change_model(self, model: str) -> None:
        for each in self._openai, self._native:
            each.asks = self.asks
            each.change_model(model)

    def take(self, piece: AnswerEvent) -> bytes:
        """Log probabilities are large, so they come only in the form that was asked for."""
        plain = replace(piece, logprobs=()) if isinstance(piece, TextDelta) else piece
        chunks = self._openai.chunks(piece if self._wants_logprobs else plain)
        native = self._native.chunk(piece if self._wants_n_probs else plain)
        if native is None:
            return b""
        return b"".join(event(one | native) for one in chunks or [self._openai.empty_chunk()])

    def whole(self) -> Any:
        openai, native = self._openai.whole(), self._native.whole()
        if isinstance(native, dict):
            return openai | native
        if self._preferred is self._openai:
            return native[0] | openai
        pairs = zip(openai["choices"], native, strict=True)
        return [openai | {"choices": [choice]} | result for choice, result in pairs]

    def alive(self) -> bytes:
        return event(self._openai.empty_chunk() | self._native.empty_chunk())

    def end(self) -> bytes:
        return self._preferred.end()

    def broken(self, exc: CoeldError) -> bytes:
        return self._preferred.broken(exc)


def _parse(fields: dict[str, Any]) -> tuple[ParsedBody, NativeBody | None]:
    """Raises BadRequest."""
    is_openai = "n_predict" not in fields and fields.keys() & {"model", "max_tokens"}
    if present(fields).keys() & ONLY_LLAMACPP and not is_openai:
        return parse_completion(fields)
    parsed = parse("text", fields)
    return parsed.amended(return_tokens=parsed.stream), None
