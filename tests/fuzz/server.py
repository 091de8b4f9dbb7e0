"""Sends requests to a real daemon, and checks what must hold after any of them."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import islice
from pathlib import Path

import psutil

from coeld.store.store import Store
from lab.daemons.agents import DAEMON, Daemon, UnixConnection, running, serving
from lab.waiting import WAIT_S, until
from tests.fuzz.bodies import PATHS, Case
from tests.harness.protocols import Json

NEIGHBOUR = {"prompt": "Hi", "max_tokens": 32, "seed": 1, "ignore_eos": True, "cache_prompt": False}
POOLED_MAX = 8
"""Pools and the image worker may add this many threads or descriptors to a process."""
CHEAP_DRAFTS = """import sys
if "coeld.engine" in sys.orig_argv:
    from coeld.engine.core.drafter import Drafter, PassTimes
    PassTimes.draft_cost = property(lambda _: 0.05, lambda *_: None)
    Drafter.step_s = property(lambda _: 0.0, lambda *_: None)
"""
"""With measured times, the host would decide whether the engine drafts."""
ENDS = {
    **dict.fromkeys(("chat", "text"), (b"data: [DONE]",)),
    "responses": (b"event: response.completed", b"event: response.incomplete"),
    "anthropic": (b"event: message_stop",),
    **dict.fromkeys(("ollama", "generate"), (b'"done":true', b'"done": true')),
    **dict.fromkeys(("llamacpp", "infill"), (b'"stop":true', b'"stop": true')),
}
"""A complete stream has one of these."""


def strict_json(text: bytes):
    def refuse(constant: str) -> None:
        raise AssertionError(f"{constant} is not JSON")

    return json.loads(text, parse_constant=refuse)


def objects_in(reply: bytes) -> list[Json]:
    """Parse a whole reply, server-sent events or JSON lines."""
    lines = (line.removeprefix(b"data: ") for line in reply.splitlines())
    return [strict_json(line) for line in lines if line.startswith(b"{")]


class Server:
    def __init__(self, daemon: Daemon) -> None:
        self.daemon, self.counts = daemon, Counter()
        daemon.wait(serving, WAIT_S)
        self._undisturbed = json.loads(self.ask("text", NEIGHBOUR)[1])["choices"]
        self._engine, self._log_chars = self._idle_engine(), 0
        self._processes = [psutil.Process(daemon.process.pid), psutil.Process(self._engine["pid"])]
        self._handles = self._count_handles()

    @contextmanager
    def _sent(self, protocol: str, body: Json) -> Iterator[UnixConnection]:
        with closing(UnixConnection(self.daemon.socket, WAIT_S)) as connection:
            text = json.dumps(body).replace("Infinity", "1e999")
            connection.request("POST", PATHS[protocol], text.encode())
            yield connection

    def ask(self, protocol: str, body: Json, lines: int | None = None) -> tuple[int, bytes]:
        with self._sent(protocol, body) as connection:
            if lines == 0:
                return 0, b""
            with connection.getresponse() as response:
                return response.status, b"".join(islice(response, lines))

    def check(self, case: Case) -> tuple[int, bytes]:
        """Send a request, and return the status and the body of its reply."""
        with ExitStack() as stack:
            stack.callback(self._check_log)
            stack.callback(self._check_engine, case)
            neighbour = case.has_neighbour and stack.enter_context(self._sent("text", NEIGHBOUR))
            status, reply = self.ask(case.protocol, case.body, case.leaves_after)
            if neighbour:
                answer = json.load(neighbour.getresponse())
                assert answer.get("choices") == self._undisturbed, f"the neighbour got {answer}"
            self._check_reply(case, status, reply)
        return status, reply

    def _check_reply(self, case: Case, status: int, reply: bytes) -> None:
        assert status < 500, f"status {status}: {reply}"
        objects = objects_in(reply)
        for one in () if case.has_neighbour else objects:
            split = (one.get("usage") or {}).get("x_coeld", {}).get("decode_split", {})
            self.counts.update({k: split.get(k, 0) for k in ("drafted_tokens", "accepted_tokens")})
        if status != 200 or case.leaves_after is not None or not objects:
            return
        last = objects[-1]
        if error := (last.get("response", last) if "type" in last else last).get("error"):
            self.counts["broken streams"] += 1
            if isinstance(error, str):  # Ollama's errors have no type
                whole = self.ask(case.protocol, case.body | {"stream": False})
                assert whole[0] < 500, f"in the stream: {error}"
            else:
                kinds = "invalid_request_error", "invalid_prompt", "context_length_exceeded"
                kinds += ("exceed_context_size_error",)
                assert (error.get("type") or error["code"]) in kinds, f"in the stream: {error}"
        elif case.body.get("stream") and not case.body.get("response_fields"):
            assert any(end in reply for end in ENDS[case.protocol]), "the stream has no end"

    def _idle_engine(self) -> Json:
        def is_idle(status: Json) -> bool:
            stats = status["engine"]["stats"]
            return stats and not (stats["requests"] or stats["waiting"] or status["requests"])

        return self.daemon.wait(is_idle, WAIT_S)["engine"]

    def _check_engine(self, case: Case) -> None:
        before, self._engine = self._engine, self._idle_engine()
        assert self._engine["pid"] == before["pid"], "the engine has died"
        if case.leaves_after is None:  # once admitted, such a request reaches the sampler
            old, new = (one["stats"]["asked"]["requests"] for one in (before, self._engine))
            self.counts.update(awaited=1, sampled=int(new - old > case.has_neighbour))

    def _check_log(self) -> None:
        added = self.daemon.log[self._log_chars :]
        self._log_chars += len(added)
        assert not any(sign in added for sign in ("Traceback", "panicked", "Warning:")), added

    def is_alive(self) -> bool:
        return self.daemon.up and all(one.is_running() for one in self._processes)

    def _count_handles(self) -> list[int]:
        return [count for one in self._processes for count in (one.num_threads(), one.num_fds())]

    def check_leaks(self, is_cached: bool) -> None:
        """Without the prefix cache, a page that outlasts its request has leaked."""

        def growth() -> int:
            return max(a - b for a, b in zip(self._count_handles(), self._handles, strict=True))

        until(lambda: growth() <= POOLED_MAX, "threads or descriptors have leaked")
        if not is_cached:
            until(lambda: not self._idle_engine()["stats"]["kv_bytes"], "pages have leaked")


@contextmanager
def served(store: Store, folder: Path) -> Iterator[Server]:
    daemon = Daemon(
        folder / "one",
        store.root,
        memory={"budget_mb": 50},
        model={"name": "tiny"},
        engine={"threads": 1, "context_tokens": 4096, "kv_cache_mb": 24},
    )
    (folder / "sitecustomize.py").write_text(CHEAP_DRAFTS)
    with running(daemon, command=("env", f"PYTHONPATH={folder}", *DAEMON)):
        yield Server(daemon)
