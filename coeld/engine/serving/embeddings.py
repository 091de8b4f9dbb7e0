"""Embeds a text as the mean of its tokens' normalized last hidden states.

Each text is a request of its own, so it takes the same route as a prompt, between other answers.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import numpy as np

from coeld.compression.rows import Rows
from coeld.engine.core.request import Request, Scoring
from coeld.engine.serving.open_model import OpenModel
from coeld.errors import CoeldError
from coeld.wire.fair_queue import Ticket

DIGITS: Final = 7
"""A float32 has this many significant digits."""


class Embedder:
    """Submits texts one after the other, and listens to their requests."""

    def __init__(
        self,
        model: OpenModel,
        texts: Iterable[Sequence[int]],
        cancelled: threading.Event,
        ticket: Ticket,
        trace_id: int,
        notify: Callable[[list[float] | CoeldError | None], None],
    ) -> None:
        """`notify` gets each vector, of length 1, and then None; or it gets an error."""
        self._model = model
        self._texts = deque(texts)
        self._cancelled, self._ticket, self._trace_id = cancelled, ticket, trace_id
        self._notify = notify
        self._total = np.zeros(model.manifest.shape.hidden)

    def submit_next(self) -> None:
        if not self._texts:
            self._notify(None)
            return
        self._total[:] = 0
        tokens = list(self._texts.popleft())
        request = Scoring("embed", tokens, 0, self, take=self._add, logits=False)
        request.cancelled, request.ticket = self._cancelled, self._ticket
        request.trace_id = self._trace_id
        self._model.scheduler.submit(request)

    def _add(self, rows: Rows) -> None:
        self._total += self._model.runner.head_input(rows).sum(0, float)

    def token(self, token: int) -> bool:
        raise AssertionError("nothing is generated")

    def done(self, request: Request, reason: str) -> None:
        vector = self._total / (np.linalg.norm(self._total) or 1)
        self._notify([round(one, DIGITS) for one in vector.tolist()])
        self.submit_next()

    def failed(self, request: Request, error: CoeldError) -> None:
        self._notify(error)
