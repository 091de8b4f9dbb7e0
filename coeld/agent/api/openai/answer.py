"""Formats the model's output for OpenAI's clients: whole, or chunk by chunk. Pure.

`usage.x_coeld` and `timings` say how long it took, the latter as llama.cpp does.
"""

import json
from typing import Any, Final

from coeld import __version__
from coeld.agent.api.exchange import Exchange
from coeld.agent.api.openai.request import Kind, ParsedBody, parse
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    Arguments,
    CallBegun,
    Done,
    Logprob,
    PromptProgress,
    Reasoning,
    TextDelta,
)

OBJECTS: Final = {"chat": "chat.completion", "text": "text_completion"}
FINGERPRINT: Final = f"build-{__version__}"


class Completions(Exchange):
    """Gives the answers to one request to /v1/chat/completions or /v1/completions, in turn."""

    def __init__(self, kind: Kind, body: bytes | dict[str, Any] | ParsedBody) -> None:
        self.parsed = body if isinstance(body, ParsedBody) else parse(kind, body)

    def begin(self, ident: str, now_s: float, model: str) -> None:
        prefix = "chatcmpl" if self.parsed.kind == "chat" else "cmpl"
        self._frame = {"id": f"{prefix}-{ident}", "created": int(now_s), "model": model}
        self._frame["system_fingerprint"] = FINGERPRINT
        self._done: list[Done] = []
        self._pieces: list[AnswerEvent] = []
        """Collects the output of the current answer, unless it is streamed."""
        self._choices: list[dict[str, Any]] = []
        self._text_chars = self._prompt_tokens = 0
        self._role_sent = False
        self._wants_logprobs = self.parsed.asks[0].logprobs is not None

    def change_model(self, model: str) -> None:
        self._frame["model"] = model

    def take(self, piece: AnswerEvent) -> bytes:
        return b"".join(map(event, self.chunks(piece)))

    def alive(self) -> bytes:
        return b"".join(map(event, self._opening() or [self.empty_chunk()]))

    def empty_chunk(self) -> dict[str, Any]:
        return self._chunk({}, None)

    def end(self) -> bytes:
        return b"data: [DONE]\n\n"

    def chunks(self, piece: AnswerEvent) -> list[dict[str, Any]]:
        """Return the chunks that `piece` adds to a stream, which may be none."""
        chunks = self._opening()
        if not self.parsed.stream:
            self._pieces.append(piece)
        if isinstance(piece, Done):
            self._choices.append(self._choice(piece))
            chunks.append(self._chunk({}, self._reason(piece)))
            if not self.parsed.include_usage and any((omitted := omissions(piece)).values()):
                chunks[-1]["x_coeld"] = omitted
            self._done.append(piece)
            self._pieces, self._text_chars, self._role_sent = [], 0, False
            if self.parsed.include_usage and len(self._done) == len(self.parsed.asks):
                chunks.append(self._framed([], stream=True) | self._counts())
        elif isinstance(piece, Admitted):
            self._prompt_tokens = piece.prompt_tokens
        elif isinstance(piece, PromptProgress):
            if self.parsed.return_progress and piece.cached_tokens is not None:
                progress = prompt_progress(piece, self._prompt_tokens)
                chunks.append(self.empty_chunk() | {"prompt_progress": progress})
        elif isinstance(piece, TextDelta) and (piece.logprobs or self._wants_logprobs):
            chunks.append(self._chunk({"content": piece.text}, None, piece.logprobs))
        elif delta := self._delta(piece):
            chunks.append(self._chunk(delta, None))
        return chunks

    def whole(self) -> dict[str, Any]:
        return self._framed(self._choices, stream=False) | self._counts()

    def _opening(self) -> list[dict[str, Any]]:
        """Return the chunk that begins a chat message, unless it has been sent."""
        opens, self._role_sent = self.parsed.kind == "chat" and not self._role_sent, True
        return [self._chunk({"role": "assistant", "content": ""}, None)] if opens else []

    def _delta(self, piece: AnswerEvent) -> dict[str, Any]:
        """Return what a chunk adds to the message."""
        match piece:
            case TextDelta(text=text) if text:
                return {"content": text}
            case Reasoning(text=text) if text:
                return {"reasoning_content": text}
            case CallBegun(index=index, call_id=ident, name=name):
                call = {"name": name, "arguments": ""}
                if self.parsed.functions:
                    return {"function_call": call}
                kind = {"id": ident, "type": "function", "function": call}
                return {"tool_calls": [{"index": index, **kind}]}
            case Arguments(index=index, text=text) if text:
                if self.parsed.functions:
                    return {"function_call": {"arguments": text}}
                return {"tool_calls": [{"index": index, "function": {"arguments": text}}]}
        return {}

    def _chunk(
        self, delta: dict[str, Any], reason: str | None, probs: tuple[Logprob, ...] | None = None
    ) -> dict[str, Any]:
        content = (
            {"text": delta.get("content", "")} if self.parsed.kind == "text" else {"delta": delta}
        )
        choice = {"index": len(self._done), **content, "logprobs": self._logprobs(probs)}
        return self._framed([choice | {"finish_reason": reason}], stream=True)

    def _choice(self, done: Done) -> dict[str, Any]:
        """Return one answer as a whole."""
        texts = [piece for piece in self._pieces if isinstance(piece, TextDelta)]
        text = "".join(piece.text for piece in texts)
        self._text_chars = 0
        probs = self._logprobs(tuple(one for piece in texts for one in piece.logprobs) or None)
        content = {"text": text} if self.parsed.kind == "text" else {"message": self._message(text)}
        reason = self._reason(done)
        return {"index": len(self._done), **content, "logprobs": probs, "finish_reason": reason}

    def _message(self, text: str) -> dict[str, Any]:
        message: dict[str, Any] = {"role": "assistant", "content": text, "refusal": None}
        thought = "".join(piece.text for piece in self._pieces if isinstance(piece, Reasoning))
        if thought:
            message["reasoning_content"] = thought
        calls = [self._call(piece) for piece in self._pieces if isinstance(piece, CallBegun)]
        if calls:
            message["content"] = text or None
            if self.parsed.functions:
                message["function_call"] = calls[0]["function"]
            else:
                message["tool_calls"] = calls
        return message

    def _call(self, begun: CallBegun) -> dict[str, Any]:
        parts = [
            s.text for s in self._pieces if isinstance(s, Arguments) and s.index == begun.index
        ]
        function = {"name": begun.name, "arguments": "".join(parts)}
        return {"id": begun.call_id, "type": "function", "function": function}

    def _reason(self, done: Done) -> str:
        called = done.finish_reason == "tool_calls"
        return "function_call" if called and self.parsed.functions else done.finish_reason

    def _logprobs(self, probs: tuple[Logprob, ...] | None) -> dict[str, Any] | None:
        if probs is None:
            return None
        if self.parsed.kind == "chat":
            return {"content": [logprob_json(one) for one in probs], "refusal": None}
        offsets = []
        for one in probs:
            offsets.append(self._text_chars)
            self._text_chars += len(one.token)
        return {
            "tokens": [one.token for one in probs],
            "token_logprobs": [one.logprob for one in probs],
            "top_logprobs": [*map(_top_by_text, probs)],
            "text_offset": offsets,
        }

    def _framed(self, choices: list[dict[str, Any]], stream: bool) -> dict[str, Any]:
        name = OBJECTS[self.parsed.kind] + (
            ".chunk" if stream and self.parsed.kind == "chat" else ""
        )
        return {"object": name, **self._frame, "choices": choices}

    def _counts(self) -> dict[str, Any]:
        return {"usage": usage(self._done, self.parsed.prompts), "timings": timings(self._done[-1])}


def _top_by_text(one: Logprob) -> dict[str, float | None] | None:
    """Parts of characters all have the same text, which stands for the likeliest of them."""
    if one.logprob is None:
        return None
    found: dict[str, float | None] = {}
    for top in one.top:
        found.setdefault(top.token, top.logprob)
    return found


def logprob_json(one: Logprob) -> dict[str, Any]:
    """Format a log probability, as chat completions, responses and Ollama all do."""
    plain = {"token": one.token, "logprob": one.logprob, "bytes": list(one.bytes)}
    top = [{"token": t.token, "logprob": t.logprob, "bytes": list(t.bytes)} for t in one.top]
    return plain | {"top_logprobs": top}


def usage(answers: list[Done], prompts: int = 1) -> dict[str, Any]:
    """Return OpenAI's `usage`, and ours beside it, for the answers to so many prompts."""
    last, each = answers[-1], len(answers) // prompts
    prompt = sum(done.prompt_tokens for done in answers[::each])
    completion = sum(done.completion_tokens for done in answers)
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {"cached_tokens": sum(d.cached_tokens for d in answers[::each])},
        "completion_tokens_details": {
            "reasoning_tokens": sum(done.reasoning_tokens for done in answers)
        },
        "x_coeld": {
            "prefill_s": last.prefill_s,
            "decode_s": last.decode_s,
            "decode_tokens_per_s": _speed(last.completion_tokens - 1, last.decode_s),
            "prefill_split": last.prefill_split,
            "decode_split": last.decode_split,
            "stalls": last.stalls,
            "wire": last.wire,
            "narrow": last.requantized,
            "repeats": any(done.repeats for done in answers),
            "context_limit": max(done.context_limit for done in answers),
            "gpu": any(done.gpu for done in answers),
            "onnxruntime_rows": sum(done.onnxruntime_rows for done in answers),
            "coordinator": last.coordinator,
            "devices": [*dict.fromkeys(name for done in answers for name in done.devices)],
            **omissions(*answers),
        },
    }


def omissions(*answers: Done) -> dict[str, Any]:
    """Return what was left out of the prompt or the output; every protocol reports it in
    `x_coeld`."""
    optional = "pruning", "omitted_attachments", "ignored_fields", "dropped_files"
    flags = "repeats", "reasoning_budget_reached", "shortened_descriptions"
    return {
        "dropped_messages": max(done.dropped_messages for done in answers),
        "incomplete_call": any(done.incomplete_call for done in answers),
        **{name: True for name in flags if any(getattr(done, name) for done in answers)},
        **{name: value for name in optional if (value := getattr(answers[-1], name))},
        **({"answered_by_model": model} if (model := answers[-1].answered_by_model) else {}),
    }


def prompt_progress(progress: PromptProgress, prompt_tokens: int) -> dict[str, int | None]:
    """Return the progress in the format of llama.cpp's server, to which we add `remaining_ms`."""
    remaining_s = progress.remaining_s
    return {
        "total": prompt_tokens,
        "cache": progress.cached_tokens,
        "processed": progress.processed_tokens,
        "time_ms": round(progress.elapsed_s * 1000),
        "remaining_ms": None if remaining_s is None else round(remaining_s * 1000),
    }


def timings(done: Done) -> dict[str, Any]:
    """Return the timings in the format of llama.cpp's server."""
    read, decoded = done.prompt_tokens - done.cached_tokens, done.completion_tokens
    return {
        "cache_n": done.cached_tokens,
        "prompt_n": read,
        "prompt_ms": done.prefill_s * 1000,
        "prompt_per_token_ms": done.prefill_s * 1000 / max(1, read),
        "prompt_per_second": _speed(read, done.prefill_s),
        "predicted_n": decoded,
        "predicted_ms": done.decode_s * 1000,
        "predicted_per_token_ms": done.decode_s * 1000 / max(1, decoded - 1),
        "predicted_per_second": _speed(decoded - 1, done.decode_s),
    }


def _speed(tokens: int, took_s: float) -> float | None:
    return round(tokens / took_s, 2) if tokens > 0 and took_s > 0 else None


def event(value: dict[str, Any]) -> bytes:
    """Encode a server-sent event."""
    return b"data: " + json.dumps(value, separators=(",", ":")).encode() + b"\n\n"
