"""Answers requests to embedding models and rerankers, which run in a worker process.

A model is opened by its first request and stays until the agent closes it. The worker ends with the
last model. Requests take turns, one text each, so a search is not held up by a document that is
being indexed.
"""

import math
import queue
from collections.abc import Generator
from contextlib import suppress
from types import NoneType

from coeld.engine.model.activity import Activity
from coeld.engine.model.threads import thread_count
from coeld.engine.model.worker_client import OnDemandWorker
from coeld.engine.model.worker_messages import EncodedText, EncodeText, TextSetup, UseEncoders
from coeld.engine.serving.loader import FAILURES
from coeld.engine.serving.replies import Replies, Reply
from coeld.errors import NotCovered
from coeld.host.memory import read_memory
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.store import Store
from coeld.units import size_text
from coeld.wire.ipc.commands import RunEncoder
from coeld.wire.ipc.events import SendEvent, Vector, VectorsDone
from coeld.wire.ipc.failure import Failure

Steps = Generator[None, None, None]


class TextEncoders:
    """`run` it in a thread; it ends after `stop`."""

    def __init__(self, store: Store, send: SendEvent, activity: Activity) -> None:
        self._store = store
        self._worker = OnDemandWorker(
            "worker for embeddings", lambda: TextSetup(bytes(store.root), thread_count()), math.inf
        )
        self._open: dict[str, EncoderManifest] = {}
        self._in_use: list[EncoderManifest] = []
        """A request keeps its model, also if that is closed or replaced meanwhile."""
        self._in_worker: dict[str, EncoderManifest] = {}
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
            with suppress(StopIteration):
                next(job)
                self._jobs.put(job)
        self._worker.end()

    def _answer(self, command: RunEncoder, reply: Reply) -> Steps:
        try:
            manifest = self._open[command.model] = self._admitted(command.model)
            self._in_use.append(manifest)
            try:
                yield from self._embed(manifest, command, reply)
            finally:
                self._in_use.remove(manifest)
            if self._open.get(command.model) != manifest:
                self._release()
        except FAILURES as exc:
            reply.send(Failure.of(exc))
            self._release()

    def _embed(self, manifest: EncoderManifest, command: RunEncoder, reply: Reply) -> Steps:
        counts: list[int] = []
        truncated: list[int] = []
        key, options = manifest.hash, (command.truncate, command.query, command.tokens_max)
        self._load(key, manifest)
        for index, text in enumerate(command.texts):
            if reply.cancelled.is_set():
                return
            self._load(key, manifest)  # another request may have ended the worker
            encoded = self._worker.call(EncodeText(key, index, text, *options), EncodedText)
            reply.send(Vector(encoded.vector))
            counts.append(encoded.tokens)
            if encoded.is_truncated:
                truncated.append(index)
            yield
        reply.send(VectorsDone(counts, tuple(truncated)))

    def _admitted(self, name: str) -> EncoderManifest:
        """Return the installed version, once there is memory to open it. Raises CoeldError."""
        manifest = Encoders(self._store).manifest(name)
        if self._open.get(name) == manifest and manifest.hash in self._loaded():
            return manifest
        self._open.pop(name, None)
        self._release()
        if self._missing_bytes(manifest) > 0:
            self._open.clear()
            self._release()
        if (missing := self._missing_bytes(manifest)) > 0:
            raise NotCovered(
                f"No device that has {name} can open it: {size_text(missing)} of memory are "
                "missing. Install it on another device, or end other programs.",
                missing,
            )
        return manifest

    def _missing_bytes(self, manifest: EncoderManifest) -> int:
        return manifest.memory_bytes + self._worker.start_bytes - read_memory().available_bytes

    def _loaded(self) -> dict[str, EncoderManifest]:
        """Return the models that the worker has, by their hashes."""
        if self._worker.pid is None:
            self._in_worker = {}
        return self._in_worker

    def _load(self, key: str, manifest: EncoderManifest) -> None:
        if key not in self._loaded():
            self._use(self._in_worker | {key: manifest})

    def _release(self) -> None:
        """Close the models in the worker that are neither open nor in use."""
        wanted = {manifest.hash for manifest in (*self._open.values(), *self._in_use)}
        kept = {key: manifest for key, manifest in self._loaded().items() if key in wanted}
        if not kept:
            self._worker.end()
        elif kept != self._in_worker:
            with suppress(*FAILURES):  # the worker has ended, and freed them all
                self._use(kept)

    def _use(self, manifests: dict[str, EncoderManifest]) -> None:
        self._worker.call(UseEncoders([*manifests.values()]), NoneType)
        self._in_worker = manifests

    def _close(self, name: str) -> Steps:
        self._open.pop(name, None)
        self._release()
        yield
