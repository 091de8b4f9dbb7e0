"""Runs embedding models and rerankers in a thread of their own, beside the chat models.

A model is opened by its first request and stays until the agent closes it. Requests take turns, one
text each, so a search is not held up by a document that is being indexed.
"""

import queue
from collections.abc import Generator
from contextlib import suppress

from coeld.engine.model.activity import Activity
from coeld.engine.model.progress import PROGRESS, pausing
from coeld.engine.serving.loader import FAILURES
from coeld.engine.serving.replies import Replies, Reply
from coeld.engine.worker.encoder import Encoder
from coeld.errors import NotCovered
from coeld.host.heap import give_memory_back
from coeld.host.memory import read_memory
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.wire.ipc.commands import RunEncoder
from coeld.wire.ipc.events import SendEvent, Vector, VectorsDone
from coeld.wire.ipc.failure import Failure

Steps = Generator[None, None, None]


class EmbeddingWorker:
    """`run` it in a thread; it ends after `stop`."""

    def __init__(self, store: Store, send: SendEvent, activity: Activity) -> None:
        self._store, self._send = store, send
        self._open: dict[str, Encoder] = {}
        self._jobs: queue.Queue[Steps | None] = queue.Queue()
        self._replies = Replies(send, activity)

    def submit(self, command: RunEncoder) -> None:
        self._jobs.put(self._answer(command, self._replies.begin(command.id)))

    def cancel(self, ident: str) -> None:
        self._replies.cancel(ident)

    def close_model(self, name: str) -> None:
        self._jobs.put(self._close(name))

    def stop(self) -> None:
        self._jobs.put(None)

    def run(self) -> None:
        while (job := self._jobs.get()) is not None:
            with suppress(StopIteration), PROGRESS.step(), PROGRESS.waiting():
                next(job)
                self._jobs.put(job)

    def _answer(self, command: RunEncoder, reply: Reply) -> Steps:
        try:
            yield from self._embed(self._encoder(command.model), command, reply)
        except FAILURES as exc:
            reply.send(Failure.of(exc))

    def _embed(self, encoder: Encoder, command: RunEncoder, reply: Reply) -> Steps:
        counts: list[int] = []
        truncated: list[int] = []
        for index, text in enumerate(command.texts):
            if reply.cancelled.is_set():
                return
            if encoder.manifest.kind == "reranker":
                param = f"documents[{index}]"
                pair, cut = encoder.pair(command.query, text, command.truncate, param)
                tokens, vector = pair.ids, [encoder.score(pair)]
            else:
                param = f"input[{index}]"
                tokens, cut = encoder.tokens(text, command.truncate, param, command.tokens_max)
                vector = encoder.embed(tokens)
            reply.send(Vector(vector))
            counts.append(len(tokens))
            if cut:
                truncated.append(index)
            yield
        reply.send(VectorsDone(counts, tuple(truncated)))

    def _encoder(self, name: str) -> Encoder:
        """Return the installed version, opened if necessary. Raises CoeldError."""
        manifest = Encoders(self._store).manifest(name)
        if name not in self._open or self._open[name].manifest != manifest:
            self._open.pop(name, None)
            if manifest.memory_bytes > read_memory().available_bytes:
                self._open.clear()  # those in use stay until their requests end
                give_memory_back()
            if (missing := manifest.memory_bytes - read_memory().available_bytes) > 0:
                raise NotCovered(
                    f"No device that has {name} can open it: {missing} bytes of memory are "
                    "missing. Install it on another device, or lower memory.budget_mb.",
                    missing,
                )
            with pausing(self._send):
                self._open[name] = Encoder(manifest, self._store)
        return self._open[name]

    def _close(self, name: str) -> Steps:
        self._open.pop(name, None)
        give_memory_back()
        yield
