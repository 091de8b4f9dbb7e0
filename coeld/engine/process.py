"""The engine process: it does what the agent says, and tells what came of it.

Four kinds of threads: the main one reads the agent's orders; the *decoder* owns the trunk and
every request; the *loader* reads experts from disk while answers stream; one per peer connection
computes for that peer. The decoder starts others for a while, for calls of a prompt that is at
several devices at once. A bug in one of the first three ends the process: the agent restarts it,
and a half-working engine is worse than none.
"""

import gc
import os
import queue
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from coeld.asking import Ask
from coeld.datapath.board import not_covered
from coeld.datapath.scheduler import WAITING_MAX
from coeld.engine.answer import request_for
from coeld.engine.calibrate import Calibration
from coeld.engine.chat import way_of
from coeld.engine.context import CACHE_SHARE, SHARED_TOKENS_MAX, context_of
from coeld.engine.dialects import can_think
from coeld.engine.graphs import use_threads
from coeld.engine.kvcache import give_memory_back
from coeld.engine.loader import FAILURES, Loader
from coeld.engine.measure import resident_bytes
from coeld.engine.open_model import OpenModel
from coeld.engine.protocol import EngineOptions, Link, error_to_json
from coeld.engine.secure import Trust
from coeld.engine.text import Context
from coeld.engine.text_jobs import Job, detokenize, embed, tokenize
from coeld.engine.watch import Watch, Watched
from coeld.errors import CoeldError, NoModel, Overloaded, PeerError
from coeld.host.memory import read_memory
from coeld.ids import Lot, ModelHash, NodeId
from coeld.peers.client import PeerPool
from coeld.peers.server import Introduction, PeerServer
from coeld.routes import RouteTable
from coeld.store.manifest import narrow_experts
from coeld.store.store import Store

EXIT_BUG: Final = 70
END_S: Final = 0.5
"""For all threads to end what they do; the agent is harsh after twice that."""
PAUSE_S_MAX: Final = 60
"""For a library that lets no other thread run meanwhile, on the slowest of devices."""
TELL_USE_S: Final = 2.0
"""From the first thing that was asked of this device and not told yet."""


class Engine:
    """Everything the process holds."""

    def __init__(self, options: EngineOptions, link: Link) -> None:
        """Raises OSError when the data port is taken."""
        self._options = options
        self._link = link
        self._store = Store(options.store_dir)
        self._trust = Trust(options.credentials) if options.credentials else None
        self._server = PeerServer(options.host, options.port, self._trust)
        self._model: OpenModel | None = None
        self._context = Context(0, "", "")
        """Of the open model."""
        self.narrow = 0
        """Experts of the model that the swarm holds in fewer bits than they are stored in."""
        self._loading = False
        """Whether the loader works; it alone says so."""
        self._loader = Loader(link.say, self._loads)
        self.usage = Counter[str]()
        """What this device was asked for since the agent was told; the decoder's."""
        self._asked = Counter(requests=0, prompt_tokens=0, tokens=0)
        """The same since the start."""
        self._tell_use_s: float | None = None
        """When that is to be told; None: there is nothing."""
        self._pool: PeerPool | None = None
        self._tidied_bytes = 0
        self._requests: dict[str, threading.Event] = {}
        """Of those that are not over: what is set when they are cancelled."""
        self._decoder_jobs: queue.Queue[Callable[[], None] | None] = queue.Queue()

    def run(self) -> None:
        """Serve the agent until it goes away or says quit."""
        use_threads(self._options.threads)
        calibration = Calibration(self._options.calibration, self._options.threads, self._link.say)
        self._watch = Watch(self._watched, self._link.say, lambda: self._tidy(calibration))
        self._loader.verify = calibration.verify
        threads = [
            threading.Thread(target=_fatal(loop), name=name, daemon=True)
            for name, loop in (
                ("decoder", self._decode),
                ("loader", self._loader.run),
                ("watch", self._watch.run),
            )
        ]
        for thread in threads:
            thread.start()
        self._link.say(
            "ready",
            data_host=self._server.host,
            data_port=self._server.port,
            kernels=calibration.kernels.to_json(),
        )
        for message in self._link.messages():
            if message.get("op") == "quit":
                break
            self._obey(message)
        self._decoder_jobs.put(None)
        self._loader.jobs.put(None)
        self._watch.stop()
        self._server.close()
        until_s = time.monotonic() + END_S
        for thread in threads:
            thread.join(max(0.0, until_s - time.monotonic()))
        self._link.close()

    def _obey(self, message: dict[str, Any]) -> None:
        match message:
            case {"op": "open", "model": str(name), "hash": str(model)}:
                self._decoder_jobs.put(lambda: self._open(name, ModelHash(model)))
            case {"op": "routes", "table": dict(table)}:
                self._route(RouteTable.from_json(table))
            case {"op": "load", "lots": list(lots), "narrow": bool(narrow)}:
                self._loader.jobs.put(lambda: self._loader.load(_lots(lots), narrow))
            case {"op": "drop", "lots": list(lots)}:
                self._loader.jobs.put(lambda: self._loader.drop(_lots(lots)))
            case {"op": "generate", "id": str(ident)}:
                self._requests[ident] = cancelled = threading.Event()
                self._decoder_jobs.put(lambda: self._generate(ident, message, cancelled))
            case {"op": "embed" | "tokenize" | "detokenize", "id": str(ident)}:
                self._requests[ident] = threading.Event()
                self._decoder_jobs.put(lambda: self._start_job(ident, message))
            case {"op": "cancel", "id": str(ident)}:
                self._cancel(ident)
            case {"op": "stats"}:
                self._link.say("stats", **self._stats())
            case {"op": "ping"}:
                self._link.say("pong")
            case _:
                raise AssertionError(f"the agent said {message}")

    # The decoder's thread

    def _decode(self) -> None:
        while True:
            busy = self._model is not None and bool(self._model.scheduler.active)
            try:
                job = self._decoder_jobs.get(block=not busy, timeout=self._pause_of_decoder_s())
            except queue.Empty:
                assert self._model is not None
                self._model.scheduler.resting.expire()
                if self._tell_use_s is not None and time.monotonic() >= self._tell_use_s:
                    self._tell_use()
                if not busy:
                    continue
                self._model.scheduler.turn()
                if not self._model.scheduler.active:
                    give_memory_back()
                continue
            if job is None:
                return
            job()

    def _pause_of_decoder_s(self) -> float | None:
        """When there is something to do without being asked; None: never."""
        resting_s = self._model.scheduler.resting.wait_s() if self._model else None
        if self._tell_use_s is None:
            return resting_s
        use_s = max(0.0, self._tell_use_s - time.monotonic())
        return use_s if resting_s is None else min(use_s, resting_s)

    def count(self, **asked: int) -> None:
        """What is asked of this device: `requests`, `prompt_tokens`, generated `tokens`."""
        self.usage.update(asked)
        self._asked.update(asked)
        if self._tell_use_s is None:
            self._tell_use_s = time.monotonic() + TELL_USE_S

    @contextmanager
    def pausing(self) -> Iterator[None]:
        """While something may keep all threads of this process from running."""
        self._link.say("pausing", longest_s=PAUSE_S_MAX)
        try:
            yield
        finally:
            self._link.say("pausing", longest_s=0)

    def _tell_use(self) -> None:
        counts = {name: self.usage[name] for name in ("requests", "prompt_tokens", "tokens")}
        self._link.say("use", **counts, experts={})
        self.usage.clear()
        self._tell_use_s = None

    def _open(self, name: str, wanted: ModelHash) -> None:
        """Open the version of that hash, or the newest if there is none."""
        options = self._options
        try:
            manifest = self._store.version(name, wanted) if wanted else self._store.manifest(name)
            if self._model is not None and self._model.manifest.hash == manifest.hash:
                self._say_opened(self._model)  # asked twice, since it took long
                return
            if self._model is not None:
                needed = manifest.trunk_blobs() + manifest.text_blobs()
                self._store.verify(needed)  # else there would be none
                self._let_go()
            introduction = Introduction(options.swarm, manifest.hash, options.node, self._trust)
            deadline_s = options.call_deadline_ms / 1000
            pool = PeerPool(introduction, deadline_s)
            with self.pausing():  # a vocabulary is read
                model = OpenModel(
                    manifest,
                    self._store,
                    me=options.node,
                    peers=pool,
                    context_tokens=options.context_tokens or SHARED_TOKENS_MAX,
                    patience_s=options.patience_s,
                    guests_max=options.requests_max,
                    on_failure=self._call_failed,
                )
        except FAILURES as exc:
            self._link.say("failed", model=name, **error_to_json(exc))
            return
        self._model, self._pool, self._loader.model = model, pool, model
        self._limit(model)
        gc.collect()
        gc.freeze()  # else a look through all of this takes 35 ms, between two tokens
        self._server.serve(introduction, manifest.shape.hidden, model.welcome)
        self._say_opened(model)

    def _limit(self, model: OpenModel) -> None:
        """How long requests may be, and how much all of them together, guests' included."""
        memory_bytes, options = read_memory().total_bytes, self._options
        self._context = context_of(model.manifest, options.context_tokens, memory_bytes)
        cache_bytes = int(memory_bytes * CACHE_SHARE)
        token_bytes = model.manifest.cached_token_bytes
        model.scheduler.active_max = options.requests_max
        model.scheduler.tokens_max = max(self._context.tokens, cache_bytes // token_bytes)
        model.guests.bytes_max = min(model.guests.bytes_max, 2 * cache_bytes)

    def _say_opened(self, model: OpenModel) -> None:
        self._link.say(
            "opened",
            model=model.manifest.name,
            context_tokens=self._context.tokens,
            trunk_bytes=model.manifest.trunk_bytes,
            hash=model.manifest.hash,
            can_think=can_think(model.text.written),
        )

    def _let_go(self) -> None:
        """Nothing of the open model stays in memory: the next one may need all of it."""
        assert self._model is not None
        assert self._pool is not None
        self._model.scheduler.fail_all(NoModel("Another model is being opened: ask again."))
        self._tell_use()
        self._pool.close()
        self._model = self._pool = self._loader.model = None
        self._server.rest()
        rested = threading.Event()
        self._loader.jobs.put(rested.set)  # after what it may still do with the model
        rested.wait()
        gc.unfreeze()
        gc.collect()
        give_memory_back()

    def _generate(self, ident: str, order: dict[str, Any], cancelled: threading.Event) -> None:
        if cancelled.is_set():
            return
        with self._telling_errors(ident):
            model = self._ready_for_request()
            ask = msgspec.convert(order, Ask, str_keys=True)
            context, budget = self._context, self._options.kl_budget
            way = way_of(model.text, ask, context, self)
            request = request_for(ident, ask, model.text, way, context, self, budget)
            request.cancelled = cancelled
            self.count(requests=1, prompt_tokens=len(request.prompt))
            self.said(ident, "admitted", prompt_tokens=len(request.prompt))
            model.scheduler.submit(request)

    def _start_job(self, ident: str, order: dict[str, Any]) -> None:
        with self._telling_errors(ident):
            model = self._ready_for_request()
            if order["op"] == "embed":
                job = embed(model, order, self._context, self.count)
            elif order["op"] == "tokenize":
                job = tokenize(model.text, order["text"], order["special"])
            else:
                job = detokenize(model.text, order["tokens"])
            self._go_on(ident, model, job)

    def _go_on(self, ident: str, model: OpenModel, job: Job) -> None:
        """With the next step of a job, then with a turn of the answers."""
        with self._telling_errors(ident):
            if model is not self._model:
                raise NoModel("Another model is being opened: ask again.")
            if ident not in self._requests:  # cancelled
                job.close()
                return
            try:
                fields = next(job)
            except StopIteration as end:
                self.ended(ident, "done", **end.value)
                return
            if fields:
                self.said(ident, **fields)
            self._decoder_jobs.put(lambda: self._go_on(ident, model, job))
            model.scheduler.turn()

    @contextmanager
    def _telling_errors(self, ident: str) -> Iterator[None]:
        """Those that end a request."""
        try:
            yield
        except CoeldError as exc:
            self.ended(ident, "error", **error_to_json(exc))

    def _ready_for_request(self) -> OpenModel:
        if self._model is None:
            raise NoModel("No model is open on this device yet: see coeld status.")
        if self._model.scheduler.full():
            raise Overloaded(f"{WAITING_MAX} requests wait already: ask again in a moment.")
        table = self._model.board.table
        if table is not None and table.missing_bytes:
            raise not_covered(table.missing_bytes)
        return self._model

    def _tidy(self, calibration: Calibration) -> None:
        """The watch's, every few seconds."""
        if (model := self._model) is not None:
            model.conversations.expire()
        passes = self._passes()
        calibration.look(lambda: self._busy() or self._passes() != passes)
        if not self._busy() and resident_bytes() != self._tidied_bytes:
            give_memory_back()
            self._tidied_bytes = resident_bytes()

    def _passes(self) -> int:
        """That have begun here, also for other devices."""
        model = self._model
        return model.trunk.passes if model else 0

    def _busy(self) -> bool:
        """Any thread."""
        return self._loading or bool(self._model and self._model.scheduler.active)

    def _watched(self) -> Watched | None:
        model, pool = self._model, self._pool
        if model is None or pool is None:
            return None
        return Watched(model.me, model.board, pool)

    def _loads(self, working: bool) -> None:
        """The loader's. Link probes pause meanwhile, unless the model is still being placed."""
        table = model.board.table if (model := self._model) else None
        served = table is not None and len(table.owners) == self.experts
        self._loading, self._server.busy = working, working and served
        if (pool := self._pool) is not None:
            pool.meter.paused = working and served

    def _call_failed(self, node: NodeId, error: PeerError) -> None:
        self._link.say("call_failed", node=node, why=str(error))

    # Any thread

    def _route(self, table: RouteTable) -> None:
        model = self._model
        if model is not None and table.model == model.manifest.hash:
            self.narrow = narrow_experts(model.manifest, table.narrow)
            model.follow(table)
            self._watch.notice(table.addresses)
            self._decoder_jobs.put(model.scheduler.reroute)

    def _cancel(self, ident: str) -> None:
        cancelled = self._requests.pop(ident, None)
        if cancelled is not None:
            cancelled.set()
            if (model := self._model) is not None:
                model.board.nudge()

    def ended(self, ident: str, event: str, **fields: Any) -> None:
        """A request is over: forget it and tell the agent."""
        if self._requests.pop(ident, None) is not None:
            self._link.say(event, id=ident, **fields)

    def said(self, ident: str, event: str, **fields: Any) -> None:
        self._link.say(event, id=ident, **fields)

    @property
    def experts(self) -> int:
        """How many the open model has."""
        shape = self._model.manifest.shape if self._model else None
        return shape.layers * shape.experts if shape else 0

    def _stats(self) -> dict[str, Any]:
        model, pool = self._model, self._pool
        peers = {}
        for node, stats in pool.stats().items() if pool else ():
            times = sorted(stats.rtt_us)
            peers[node] = {
                "calls": stats.calls,
                "failures": stats.failures,
                "late": stats.late,
                "rtt_us_p50": times[len(times) // 2] if times else None,
            }
        active = list(model.scheduler.active) if model else []
        sessions = [request.session for request in active]
        sessions += model.scheduler.resting.sessions if model else []
        used_bytes = model.conversations.used_bytes if model else 0
        resting_bytes = max(0, model.conversations.bytes - used_bytes) if model else 0
        return {
            "rss_bytes": resident_bytes(),
            "weights_bytes": model.weights_bytes if model else 0,
            "mapped_bytes": model.mapped_bytes if model else 0,
            "kv_bytes": sum(session.bytes for session in sessions if session is not None)
            + resting_bytes,
            "guest_kv_bytes": model.guests.bytes + used_bytes if model else 0,
            "lots": len(model.experts.lots) if model else 0,
            "requests": len(active),
            "waiting": len(model.scheduler.waiting) if model else 0,
            "asked": dict(self._asked),
            "peers": peers,
            "refused": self._server.refused,
            "steps": model.plan if model else "",
            "token_us": round(model.scheduler.token_s * 1e6) if model else 0,
            "idle_s": model.trunk.idle_s if model else None,
            "costs": [],
        }


def _lots(values: list[Any]) -> list[Lot]:
    return [Lot(int(layer), int(expert)) for layer, expert in values]


def _fatal(loop: Callable[[], None]) -> Callable[[], None]:
    """Run a thread's loop; if it breaks, end the process after the traceback is printed."""

    def guarded() -> None:
        try:
            loop()
        except BaseException:
            traceback.print_exc()
            sys.stderr.flush()
            os._exit(EXIT_BUG)

    return guarded
