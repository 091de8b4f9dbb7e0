"""Follows one request for /status, /metrics and the log. It never keeps any of its text."""

import logging
from collections.abc import Callable
from typing import Final

from msgspec import structs
from prometheus_client import CollectorRegistry, Histogram

from coeld.errors import CoeldError, RequestError
from coeld.units import duration_text
from coeld.wire.requests import (
    Admitted,
    AnswerEvent,
    DecodeProgress,
    Done,
    Embedded,
    PromptProgress,
)
from coeld.wire.status import RequestStatus

LOG_FIRST_S: Final = 10.0
"""A prefill that takes longer than this reports its progress in the log."""
LOG_INTERVAL_S: Final = 30.0

LATENCIES: Final = CollectorRegistry()
FIRST_TOKEN: Final = Histogram(
    "coeld_time_to_first_token_seconds",
    "Time from a request's arrival to its first generated token, including the queue.",
    ["model"],
    registry=LATENCIES,
    buckets=(0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 600),
)
PER_TOKEN: Final = Histogram(
    "coeld_time_per_output_token_seconds",
    "Mean time per generated token after the first, observed once per answer.",
    ["model"],
    registry=LATENCIES,
    buckets=(0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.5, 1, 2.5),
)

log = logging.getLogger(__name__)


class RequestProgress:
    """Pass it every event. An answer that ends without `Done` needs a call of `log_unfinished`."""

    def __init__(self, model: str, answers: int, clock: Callable[[], float]) -> None:
        self._model, self._clock = model, clock
        self._answers_left = answers
        self._began_s = clock()
        self.coordinator = ""
        """This names the member that the request is forwarded to, if any."""
        self._reset()

    def assigned(self, coordinator: str) -> None:
        self.coordinator = coordinator

    def _reset(self) -> None:
        self._prompt_tokens = self._generated_tokens = 0
        self._prefill = PromptProgress(0)
        self._prefill_at_s = 0.0
        self._log_due_s = LOG_FIRST_S

    def take(self, event: AnswerEvent) -> None:
        match event:
            case Admitted(prompt_tokens):
                self._prompt_tokens = prompt_tokens
            case PromptProgress() if event != self._prefill:
                self._prefill, self._prefill_at_s = event, self._clock()
                self._log_prefill()
            case DecodeProgress(generated_tokens):
                if not self._generated_tokens:
                    FIRST_TOKEN.labels(self._model).observe(self._clock() - self._began_s)
                self._generated_tokens = generated_tokens
            case Done():
                if (later_tokens := event.completion_tokens - 1) > 0:
                    PER_TOKEN.labels(self._model).observe(event.decode_s / later_tokens)
                self._log_done(event)
                self._answers_left -= 1
                self._began_s = self._clock()
                self._reset()

    @property
    def complete(self) -> bool:
        return not self._answers_left

    @property
    def state(self) -> str:
        if self._generated_tokens or 0 < self._prompt_tokens <= self._prefill.processed_tokens:
            return "decode"
        return "waiting" if self._prefill.cached_tokens is None else "prefill"

    def status(self) -> RequestStatus:
        """Return its entry in `requests` of /status."""
        remaining_s = self._prefill.remaining_s if self.state == "prefill" else None
        if remaining_s is not None:
            remaining_s = round(max(0.0, remaining_s - (self._clock() - self._prefill_at_s)), 1)
        return RequestStatus(
            model=self._model,
            state=self.state,
            prompt_tokens=self._prompt_tokens,
            cached_tokens=self._prefill.cached_tokens or 0,
            processed_tokens=self._prefill.processed_tokens,
            generated_tokens=self._generated_tokens,
            remaining_s=remaining_s,
            coordinator=self.coordinator or None,
        )

    def log_unfinished(self, error: CoeldError | None) -> None:
        """Log an answer that has failed with this error, or without one, that was cancelled."""
        took, how_far = duration_text(self._clock() - self._began_s), self._how_far()
        if error is None:
            log.info("%s: cancelled after %s, %s", self._model, took, how_far)
        elif isinstance(error, RequestError):  # its message may quote the request
            log.info("%s: refused: %s", self._model, error.code or "invalid request")
        else:
            log.warning("%s: failed after %s, %s: %s", self._model, took, how_far, error)

    def _how_far(self) -> str:
        if self.state in ("waiting", "embedding"):
            return f"while {self.state}"
        return (
            f"at {self._prefill.processed_tokens:,} of {self._prompt_tokens:,} prompt tokens "
            f"({self._prefill.cached_tokens or 0:,} cached), {self._generated_tokens:,} generated"
        )

    def _log_prefill(self) -> None:
        prefill = self._prefill
        if prefill.remaining_s and prefill.elapsed_s >= self._log_due_s:
            self._log_due_s = prefill.elapsed_s + LOG_INTERVAL_S
            counts = f"{prefill.processed_tokens:,} of {self._prompt_tokens:,} tokens"
            left = duration_text(prefill.remaining_s)
            log.info("%s: reading the prompt, %s, about %s left", self._model, counts, left)

    def _log_done(self, done: Done) -> None:
        prefill = _speed_text(done.prompt_tokens - done.cached_tokens, done.prefill_s)
        decode = _speed_text(done.completion_tokens - 1, done.decode_s)
        log.info(
            "%s: answered%s in %s: %s, %s (%s)",
            self._model,
            self.coordinator and f" by {self.coordinator}",
            duration_text(self._clock() - self._began_s),
            f"{done.prompt_tokens:,} prompt tokens ({done.cached_tokens:,} cached){prefill}",
            f"{done.completion_tokens:,} generated{decode}",
            done.finish_reason,
        )


class EmbeddingProgress(RequestProgress):
    """Follows a request for vectors or ranks, which has no events. Call `finish` at its end."""

    def __init__(self, model: str, texts: int, clock: Callable[[], float]) -> None:
        super().__init__(model, 1, clock)
        self._texts = texts

    @property
    def state(self) -> str:
        return "embedding"

    def status(self) -> RequestStatus:
        return structs.replace(super().status(), texts=self._texts)

    def finish(self, found: Embedded) -> None:
        self._answers_left = 0
        took_s, tokens = self._clock() - self._began_s, found.prompt_tokens
        counts = f"{self._texts:,} text{'s' * (self._texts != 1)}, {tokens:,} tokens"
        counts += _speed_text(tokens, took_s)
        cut = f", {len(found.truncated):,} truncated" if found.truncated else ""
        log.info("%s: answered in %s: %s%s", self._model, duration_text(took_s), counts, cut)


def _speed_text(tokens: int, took_s: float) -> str:
    return f" at {tokens / took_s:.1f} tok/s" if tokens > 0 and took_s > 0 else ""
