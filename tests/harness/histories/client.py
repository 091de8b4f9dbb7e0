"""Asks one board for the same sampled answer again and again, while something else happens."""

import http.client
import json
import threading
from collections import Counter

from tests.harness.histories.boards import Board
from tests.harness.histories.model import BASE

QUESTION = {
    "model": BASE,
    "prompt": "One two",
    "max_tokens": 500,
    "ignore_eos": True,
    "temperature": 1,
    "seed": 1,
    "stream": True,
    "stream_options": {"include_usage": True},
}
RETRY_S = 0.1


class SteadyClient(threading.Thread):
    """Runs from `start` to `finish`, which waits for the last answer."""

    def __init__(self, board: Board, key: str) -> None:
        super().__init__(name="client", daemon=True)
        self._board, self._key, self._finished = board, key, threading.Event()
        self.texts: set[str] = set()
        self.broken: list[tuple[str, str]] = []
        """Holds the text and the error of each answer that began and did not end."""
        self.coordinators: Counter[str] = Counter()
        self.refusals: Counter[int] = Counter()
        """Counts HTTP statuses; 0 stands for no connection."""

    def run(self) -> None:
        while not self._finished.is_set():
            if (status := self._ask()) != 200:
                self.refusals[status] += 1
                self._finished.wait(RETRY_S)

    def finish(self) -> None:
        self._finished.set()
        self.join()

    def _ask(self) -> int:
        status, text, error = 0, "", "the stream ended early"
        try:
            with self._board.response("POST", "/v1/completions", QUESTION, self._key) as reply:
                status = reply.status
                for line in reply if status == 200 else ():
                    chunk = json.loads(line[6:]) if line.startswith(b"data: {") else {}
                    text += "".join(choice["text"] for choice in chunk.get("choices", ()))
                    error = chunk.get("error", {}).get("message", error)
                    if usage := chunk.get("usage"):
                        self.texts.add(text)
                        self.coordinators[usage["x_coeld"]["coordinator"]] += 1
                        return status
        except (OSError, http.client.HTTPException) as exc:
            error = repr(exc)
        if status == 200:
            self.broken.append((text, error))
        return status
