"""The engine process: it does what the agent says, and tells what came of it.

The main thread reads the agent's orders; the *scheduler* thread owns every request; the *loader*
reads experts from disk while answers stream; the *monitor* measures links and memory. Each stage of
a pipeline has a thread, and so has each connection from a peer. A bug in one of the first four
ends the process: the agent restarts it, and a half-working engine is worse than none.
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
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from coeld.common.asking import Ask
from coeld.common.errors import CoeldError, NoModel, Overloaded, PeerError
from coeld.common.host.memory import read_memory
from coeld.common.ids import Lot, ModelHash, NodeId
from coeld.common.routes import RouteTable
from coeld.common.store.manifest import narrow_experts
from coeld.common.store.store import Store
from coeld.engine.answer import request_for, way_of
from coeld.engine.bench.calibrate import Calibration
from coeld.engine.distributed.board import not_covered
from coeld.engine.distributed.client import Peers
from coeld.engine.distributed.connection import Introduction
from coeld.engine.distributed.frames import NUMERICS
from coeld.engine.distributed.link_monitor import Watch
from coeld.engine.distributed.server import PeerServer
from coeld.engine.distributed.tls import Trust
from coeld.engine.embeddings import Embedder
from coeld.engine.jobs import Job, detokenize, embedding_inputs, tokenize
from coeld.engine.memory.budget import context_of
from coeld.engine.memory.disk_cache import DiskCache
from coeld.engine.memory.heap import give_memory_back, resident_bytes
from coeld.engine.model.graphs import use_threads
from coeld.engine.model.loader import FAILURES, Loader
from coeld.engine.open_model import OpenModel
from coeld.engine.protocol import EngineOptions, Link, error_to_json
from coeld.engine.scheduler import WAITING_MAX
from coeld.engine.text.dialects import can_think
from coeld.engine.text.tokenizer import Context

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
        """What this device was asked for since the agent was told; the scheduler's."""
        self._asked = Counter(requests=0, prompt_tokens=0, tokens=0)
        """The same since the start."""
        self._tell_use_s: float | None = None
        """When that is to be told; None: there is nothing."""
        self._disk: DiskCache | None = None
        self._kernels = ""
        """Their name: saved layer inputs are in a layout of theirs."""
        self._tidied_bytes = 0
        self._requests: dict[str, threading.Event] = {}
        """Of those that are not over: what is set when they are cancelled."""
        self._jobs: queue.Queue[Callable[[], None] | None] = queue.Queue()

    def run(self) -> None:
        """Serve the agent until it goes away or says quit."""
        use_threads(self._options.threads)
        calibration = Calibration(self._options.calibration, self._options.threads, self._link.say)
        self._calibration, self._kernels = calibration, calibration.kernels.name
        self._watch = Watch(self._peers, self._link.say, self._tidy)
        self._loader.verify = calibration.verify
        threads = [
            threading.Thread(target=_fatal(loop), name=name, daemon=True)
            for name, loop in (
                ("scheduler", self._schedule),
                ("loader", self._loader.run),
                ("monitor", self._watch.run),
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
        self._jobs.put(None)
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
                self._jobs.put(lambda: self._open(name, ModelHash(model)))
            case {"op": "routes", "table": dict(table)}:
                self._route(RouteTable.from_json(table))
            case {"op": "load", "lots": list(lots), "narrow": bool(narrow)}:
                self._loader.jobs.put(lambda: self._loader.load(_lots(lots), narrow))
            case {"op": "drop", "lots": list(lots)}:
                self._loader.jobs.put(lambda: self._loader.drop(_lots(lots)))
            case {"op": "generate", "id": str(ident)}:
                self._requests[ident] = cancelled = threading.Event()
                self._jobs.put(lambda: self._generate(ident, message, cancelled))
            case {"op": "embed" | "tokenize" | "detokenize", "id": str(ident)}:
                self._requests[ident] = threading.Event()
                self._jobs.put(lambda: self._start_job(ident, message))
            case {"op": "cancel", "id": str(ident)}:
                self._cancel(ident)
            case {"op": "stats"}:
                self._link.say("stats", **self._stats())
            case {"op": "ping"}:
                self._link.say("pong")
            case _:
                raise AssertionError(f"the agent said {message}")

    # The scheduler's thread

    def _schedule(self) -> None:
        """All jobs that have come, then a turn of the scheduler, and so on."""
        while True:
            for _ in range(self._jobs.qsize() or not self._answering()):
                with suppress(queue.Empty):
                    if (job := self._jobs.get(timeout=self._until_telling_s())) is None:
                        return
                    job()
            if self._until_telling_s() == 0:
                self._tell_use()
            if self._model is not None and self._answering():
                self._model.scheduler.turn()

    def _answering(self) -> bool:
        """Any thread."""
        return bool((model := self._model) and model.scheduler.active)

    def _until_telling_s(self) -> float | None:
        return None if self._tell_use_s is None else max(0.0, self._tell_use_s - time.monotonic())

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
            with self.pausing():  # a vocabulary is read
                model = OpenModel(
                    manifest,
                    self._store,
                    peers=Peers(introduction, options.call_deadline_ms / 1000),
                    patience_s=options.patience_s,
                    kv_bits=options.kv_cache_bits,
                    on_failure=self._call_failed,
                )
        except FAILURES as exc:
            self._link.say("failed", model=name, **error_to_json(exc))
            return
        self._configure(model)
        self._model = self._loader.model = model
        gc.collect()
        gc.freeze()  # else a look through all of this takes 35 ms, between two tokens
        self._server.serve(introduction, manifest.shape.hidden, model.welcome)
        self._say_opened(model)

    def _configure(self, model: OpenModel) -> None:
        options, manifest, total_bytes = self._options, model.manifest, read_memory().total_bytes
        self._context = context_of(
            manifest, options.context_tokens, total_bytes, options.kv_cache_bits
        )
        model.scheduler.active_max = options.requests_max
        model.scheduler.speculate = options.speculation == "ngram"
        model.kv_setting_bytes = options.kv_cache_mb * 1_000_000
        model.measure_memory()
        identity = f"{manifest.hash} {NUMERICS} {self._kernels}"
        folder = options.calibration.with_name("prefix-cache")
        disk = DiskCache(folder, options.prefix_cache_disk_mb * 1_000_000, identity)
        model.kv.disk = self._disk = disk if options.prefix_cache_disk_mb else None
        disk.trim()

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
        self._model.scheduler.fail_all(NoModel("Another model is being opened: ask again."))
        self._tell_use()
        self._model.peers.close()
        self._model = self._disk = self._loader.model = None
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
                job = embedding_inputs(model.text, order, self._context)
            elif order["op"] == "tokenize":
                job = tokenize(model.text, order["text"], order["special"])
            else:
                job = detokenize(model.text, order["tokens"])
            self._go_on(ident, model, job)

    def _go_on(self, ident: str, model: OpenModel, job: Job) -> None:
        """With the next step of a job."""
        with self._telling_errors(ident):
            if model is not self._model:
                raise NoModel("Another model is being opened: ask again.")
            if ident not in self._requests:  # cancelled
                job.close()
                return
            try:
                fields = next(job)
            except StopIteration as end:
                if "inputs" in end.value:
                    self._embed(ident, model, **end.value)
                else:
                    self.ended(ident, "done", **end.value)
                return
            if fields:
                self.said(ident, **fields)
            self._jobs.put(lambda: self._go_on(ident, model, job))

    def _embed(self, ident: str, model: OpenModel, inputs: list[Any], **done: Any) -> None:
        def tell(news: list[float] | CoeldError | None) -> None:
            if news is None:
                self.ended(ident, "done", **done)
            elif isinstance(news, CoeldError):
                self.ended(ident, "error", **error_to_json(news))
            else:
                self.said(ident, "vector", vector=news)

        self.count(requests=1, prompt_tokens=done["prompt_tokens"])
        if (cancelled := self._requests.get(ident)) is not None:
            Embedder(model, inputs, cancelled, tell).submit_next()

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

    def _tidy(self) -> None:
        """The monitor's, every few seconds."""
        if (model := self._model) is not None:
            model.kv.expire()
            model.measure_memory()
        if (disk := self._disk) is not None:
            disk.write()
        passes = self._passes()
        self._calibration.look(lambda: self._busy() or self._passes() != passes)
        if not self._busy() and resident_bytes() != self._tidied_bytes:
            give_memory_back()
            self._tidied_bytes = resident_bytes()

    def _passes(self) -> int:
        """That have begun here, also for other devices."""
        model = self._model
        return model.runner.passes if model else 0

    def _busy(self) -> bool:
        """Any thread."""
        return self._loading or self._answering()

    def _peers(self) -> Peers | None:
        return model.peers if (model := self._model) else None

    def _loads(self, working: bool) -> None:
        """The loader's. Link probes pause meanwhile, unless the model is still being placed."""
        table = model.board.table if (model := self._model) else None
        served = table is not None and len(table.owners) == self.experts
        self._loading, self._server.busy = working, working and served
        if model is not None:
            model.peers.meter.paused = working and served

    def _call_failed(self, node: NodeId, error: PeerError) -> None:
        self._link.say("call_failed", node=node, why=str(error))

    # Any thread

    def _route(self, table: RouteTable) -> None:
        model = self._model
        if model is not None and table.model == model.manifest.hash:
            self.narrow = narrow_experts(model.manifest, table.narrow)
            model.board.pin(table)
            self._watch.notice(table.addresses)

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
        model, peers = self._model, {}
        for node, stats in dict(model.peers.stats).items() if model else ():
            times = sorted(stats.rtt_us)
            peers[node] = {
                "calls": stats.calls,
                "failures": stats.failures,
                "late": stats.late,
                "rtt_us_p50": times[len(times) // 2] if times else None,
            }
        guest_bytes = model.kv.pinned_bytes(guests_only=True) if model else 0
        return {
            "rss_bytes": resident_bytes(),
            "weights_bytes": model.weights_bytes if model else 0,
            "mapped_bytes": model.mapped_bytes if model else 0,
            "kv_bytes": model.kv.bytes - guest_bytes if model else 0,
            "guest_kv_bytes": guest_bytes,
            "kv_limit_bytes": model.kv.limit_bytes if model else 0,
            "preemptions": model.scheduler.preemptions if model else 0,
            "lots": len(model.experts.lots) if model else 0,
            "requests": len(model.scheduler.active) if model else 0,
            "waiting": len(model.scheduler.waiting) if model else 0,
            "asked": dict(self._asked),
            "peers": peers,
            "refused": self._server.refused,
            "steps": model.plan if model else "",
            "token_us": round(model.scheduler.token_s * 1e6) if model else 0,
            "idle_s": model.runner.idle_s if model else None,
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
