"""Formats the model's output as llama.cpp's /completion and /infill do. Pure."""

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from coeld.agent.api.exchange import Exchange
from coeld.agent.api.failures import as_llamacpp, failure
from coeld.agent.api.llamacpp.request import RANDOM_SEED, NativeBody
from coeld.agent.api.openai.answer import event, omissions, prompt_progress, timings
from coeld.agent.api.openai.request import ParsedBody
from coeld.errors import CoeldError
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Done,
    GenerationRequest,
    Logprob,
    PromptProgress,
    TextDelta,
)

NO_SLOT: Final = -1
"""coeld has no slots that a client could name."""
BIAS_CHARS: Final = 32
REPEATED_CHARS_MAX: Final = 4096
"""Each of several answers repeats its prompt, stop strings and biases only up to this size."""


class NativeCompletion(Exchange):
    """Gives the answers to one request, in turn. A stream ends with the last one's final chunk."""

    def __init__(self, parsed: ParsedBody, body: NativeBody) -> None:
        self.parsed, self._response_fields = parsed, body.response_fields

    def begin(self, ident: str, now_s: float, model: str) -> None:
        self._model = model
        self._results: list[dict[str, Any]] = []
        self._admitted = Admitted(0)
        self._pieces: list[TextDelta] = []
        """Collects the output of the current answer, unless it is streamed."""
        self._tokens, self._has_new_line = 0, False

    def change_model(self, model: str) -> None:
        self._model = model

    def take(self, piece: AnswerEvent) -> bytes:
        return b"" if (chunk := self.chunk(piece)) is None else event(chunk)

    def chunk(self, piece: AnswerEvent) -> dict[str, Any] | None:
        """Record an event, and return what it adds to a stream."""
        match piece:
            case Admitted():
                self._admitted = piece
            case PromptProgress(cached_tokens=int()) if self.parsed.return_progress:
                progress = prompt_progress(piece, self._admitted.prompt_tokens)
                return self.empty_chunk() | {"prompt_progress": progress}
            case TextDelta():
                self._tokens += len(piece.tokens)
                self._has_new_line |= "\n" in piece.text
                if self.parsed.stream:
                    return self._chunk([piece])
                self._pieces.append(piece)
            case Done():
                self._results.append(self._result(piece))
                self._pieces, self._tokens, self._has_new_line = [], 0, False
                return self._results[-1] if self.parsed.stream else None
        return None

    def empty_chunk(self) -> dict[str, Any]:
        return self._chunk([])

    def whole(self) -> Any:
        return self._results if self._results[1:] else self._results[0]

    def alive(self) -> bytes:
        return event(self.empty_chunk())

    def broken(self, exc: CoeldError) -> bytes:
        return b"data: " + bytes(as_llamacpp(failure(exc)).body) + b"\n\n"

    def _chunk(self, pieces: Sequence[TextDelta]) -> dict[str, Any]:
        logprobs = [_logprob(one) for piece in pieces for one in piece.logprobs]
        return {
            "index": min(len(self._results), len(self.asks) - 1),
            "content": "".join(piece.text for piece in pieces),
            "tokens": [token for piece in pieces for token in piece.tokens],
            "stop": False,
            "id_slot": NO_SLOT,
            "tokens_predicted": self._tokens,
            "tokens_evaluated": self._admitted.prompt_tokens,
            **({"completion_probabilities": logprobs} if logprobs else {}),
        }

    def _result(self, done: Done) -> dict[str, Any]:
        ask = self.asks[len(self._results)]
        prompt = ask.prompt if isinstance(ask.prompt, str) else ""
        chars = len(prompt) + sum(map(len, ask.stop)) + BIAS_CHARS * len(ask.logit_bias)
        if self.asks[1:] and chars > REPEATED_CHARS_MAX:
            prompt, ask = "", replace(ask, stop=(), logit_bias={})
        stop_type = "word" if done.stop_sequence else "eos"
        result = self._chunk(self._pieces) | {
            "stop": True,
            "model": self._model,
            "prompt": prompt,
            "tokens_predicted": done.completion_tokens,
            "tokens_cached": done.cached_tokens,
            "generation_settings": generation_settings(ask, self._admitted.sampling),
            "has_new_line": self._has_new_line,
            "truncated": bool(done.context_limit or done.dropped_files),
            "stop_type": "limit" if done.finish_reason == "length" else stop_type,
            "stopping_word": done.stop_sequence or "",
            "timings": {name: value or 0 for name, value in timings(done).items()},
            "x_coeld": omissions(done) | {"coordinator": done.coordinator, "stalls": done.stalls},
        }
        return _selected(result, self._response_fields) if self._response_fields else result


def generation_settings(ask: GenerationRequest, sampling: dict[str, float]) -> dict[str, Any]:
    """`sampling` has the values in effect, under the names of `ask`."""
    limit = -1 if ask.max_tokens is None else ask.max_tokens
    return {
        "seed": RANDOM_SEED if ask.seed is None else ask.seed,
        **{name: sampling.get(name, 0) for name in ("temperature", "top_p", "min_p")},
        **{name: sampling.get(name, 0) for name in ("presence_penalty", "frequency_penalty")},
        "top_k": int(sampling.get("top_k", 0)),
        "repeat_penalty": sampling.get("repetition_penalty", 1),
        "repeat_last_n": -1 if ask.penalty_window is None else ask.penalty_window,
        "n_predict": limit,
        "max_tokens": limit,
        "n_probs": ask.logprobs or 0,
        "stop": ask.stop,
        "logit_bias": [{"token": token, "bias": bias} for token, bias in ask.logit_bias.items()],
        "ignore_eos": ask.ignore_eos,
        "stream": ask.stream,
    }


def _logprob(one: Logprob) -> dict[str, Any]:
    def plain(each: Logprob) -> dict[str, Any]:
        return {"id": each.id, "token": each.token, "bytes": each.bytes, "logprob": each.logprob}

    return plain(one) | {"top_logprobs": [*map(plain, one.top)]}


def _selected(result: dict[str, Any], paths: list[str]) -> dict[str, Any]:
    """Return the fields that exist at paths such as "timings/prompt_n", under those paths."""
    found = {}
    for path in paths:
        value: Any = result
        for name in path.split("/"):
            value = value.get(name) if isinstance(value, dict) else None
        if value is not None:
            found[path] = value
    return found
