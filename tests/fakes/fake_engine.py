"""An engine without a model: a real process that speaks coeld.wire.ipc.

It answers a prompt with its words, "you said: …", one token each. The last word of a prompt may ask
for something else: see `generate` and `Job`.
"""

import contextlib
import itertools
import json
import os
import select
import signal
import socket
import sys
import time
from pathlib import Path

import msgspec

from coeld.errors import CoeldError
from coeld.host.json_lines import decode_line, encode_line
from coeld.store.store import Store
from coeld.wire.ipc import commands, events
from coeld.wire.ipc.failure import Failure
from coeld.wire.ipc.kernels import KINDS, Kernels, Timing
from coeld.wire.ipc.link import parse_command
from coeld.wire.ipc.node import (
    DropLots,
    LoadLots,
    LotsLoaded,
    OpenFailed,
    RequestsCounted,
    RunSelfTest,
    SelfTestEnded,
)
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.ipc.stats import EngineStats, RequestCounts
from coeld.wire.requests import Admitted, Done, GenerationRequest, Reasoning, TextDelta, TokensSent

KERNELS = Kernels({kind: (Timing(1, 1000, 1_000_000, 1_000_000),) for kind in KINDS})


class FakeEngine:
    def __init__(self, fd: int, options: EngineOptions) -> None:
        self.options = options
        self.sock = socket.socket(fileno=fd)
        host = "127.0.0.1" if options.credentials else options.host  # nobody comes
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.listener = socket.create_server((host, options.port), family=family)
        self.buffer = b""
        self.requests: dict[str, Job] = {}
        self.lots: set[tuple[int, int]] = set()
        self.cancelled: list[str] = []
        self.store = Store(Path(options.store_dir))

    def send(self, event: events.EngineEvent) -> None:
        self.sock.sendall(encode_line(msgspec.to_builtins(event)))

    def reply(self, ident: str, payload: events.Payload) -> None:
        self.send(events.RequestOutput(ident, payload))

    def run(self) -> None:
        host, port = self.listener.getsockname()[:2]
        self.send(events.EngineReady(host, port, KERNELS))
        while True:
            readable, _, _ = select.select([self.sock], [], [], 0.001 if self.requests else None)
            if readable:
                data = self.sock.recv(1 << 16)
                if not data:
                    return
                self.buffer += data
                *lines, self.buffer = self.buffer.split(b"\n")
                for line in lines:
                    self.handle(parse_command(decode_line(line)))
            for ident in list(self.requests):
                self.step(ident)

    def handle(self, command: commands.EngineCommand) -> None:
        match command:
            case commands.OpenSlot():
                self.open(command)
            case commands.CloseSlot(slot):
                self.close(slot)
            case LoadLots(lots, slot=slot):
                self.lots |= set(lots)
                self.send(LotsLoaded(lots, slot=slot))
            case DropLots(lots=lots):
                self.lots -= set(lots)
            case commands.CancelRequest(ident):
                self.cancelled.append(ident)
                self.requests.pop(ident, None)
            case commands.Ping():
                self.send(events.Pong())
            case RunSelfTest():
                self.send(SelfTestEnded(True))
            case commands.GetStats(slot):
                self.send(self.stats(slot))
            case commands.Generate(slot, ident, ask):
                self.generate(slot, ident, ask)
            case commands.RunEncoder():
                self.requests[command.id] = Job("silent", None, GenerationRequest(), [])
            case _ if isinstance(command, commands.SlotRequest):  # it runs until it is cancelled
                self.requests[command.id] = Job("silent", command.slot, GenerationRequest(), [])

    def open(self, command: commands.OpenSlot) -> None:
        slot, name, version = command.slot, command.model, command.hash
        try:
            manifest = self.store.version(name, version) if version else self.store.manifest(name)
        except CoeldError as exc:
            self.send(OpenFailed(name, Failure.of(exc), slot=slot))
            return
        self.close(slot)
        self.send(events.SlotOpened(slot, name, manifest.hash, self.options.context_tokens))

    def close(self, slot: int) -> None:
        self.requests = {key: job for key, job in self.requests.items() if job.slot != slot}
        self.lots.clear()

    def stats(self, slot: int | None) -> EngineStats:
        """It preempts nothing, so that field shows tests how many requests were cancelled."""
        return EngineStats(
            rss_bytes=0,
            weights_bytes=len(self.lots),
            mapped_bytes=0,
            kv_bytes=0,
            guest_kv_bytes=0,
            preemptions=len(self.cancelled),
            requests=len(self.requests),
            waiting=0,
            asked=RequestCounts(),
            refused=0,
            idle_s=None,
            lots=len(self.lots),
            steps="" if slot is None else "fake",
        )

    def generate(self, slot: int, ident: str, ask: GenerationRequest) -> None:
        last = ask.messages[-1] if ask.prompt is None else None
        text = last.content or last.reasoning if last else ask.prompt
        words = text.split() or [""]
        mode = words[-1]
        if mode == "uncovered":
            text = "12345 bytes of experts have no owner."
            self.reply(ident, Failure("NotCovered", text, missing_bytes=12345))
        elif mode == "toolong":
            text, code = "The prompt does not fit.", "context_length_exceeded"
            self.reply(ident, Failure("ContextTooLong", text, "messages", code))
        elif mode == "babble":
            self.sock.sendall(b"this is not JSON\n")
        elif mode == "ponder":  # it reasons with the other words, and never answers
            self.reply(ident, Admitted(7))
            self.reply(ident, Reasoning(" ".join(words[:-1])))
            self.requests[ident] = job = Job("silent", slot, ask, [])
            if job.is_relayed:
                self.reply(ident, TokensSent((0,)))
        elif mode == "flood":
            for _ in range(5000):
                self.reply(ident, TextDelta("x" * 200))
            self.requests[ident] = Job(mode, slot, ask, [])
        else:
            self.reply(ident, Admitted(7))
            self.requests[ident] = Job(mode, slot, ask, words)

    def step(self, ident: str) -> None:
        """Send one token of one request."""
        job = self.requests[ident]
        if job.mode == "silent":
            return
        if job.mode == "slowly":
            time.sleep(0.02)
        if job.mode == "crash" and job.sent == 3:
            os._exit(9)
        if job.mode == "fail" and job.sent == 3:
            self.reply(ident, Failure("Unavailable", "It broke half way."))
            del self.requests[ident]
            return
        word = next(job.words, None)
        if word is None or job.sent == job.most:
            del self.requests[ident]
            done = Done(
                finish_reason="stop" if word is None and job.mode != "full" else "length",
                context_limit="8 tokens." if job.mode == "full" else "",
                completion_tokens=job.sent,
                prompt_tokens=7,
                cached_tokens=0,
                dropped_messages=job.dropped,
                prefill_s=0.5,
                decode_s=2.0,
                decode_split={},
                stalls=[],
                wire={},
                requantized={},
            )
            if not job.is_relayed:
                self.send(RequestsCounted(1, 7, job.sent, slot=job.slot))
            self.reply(ident, done)
            return
        job.sent += 1
        self.reply(ident, TextDelta(word))
        if job.is_relayed:
            self.reply(ident, TokensSent((0,)))


class Job:
    """Holds the words that one request has yet to get."""

    def __init__(
        self, mode: str, slot: int | None, ask: GenerationRequest, words: list[str]
    ) -> None:
        self.mode, self.slot = mode, slot
        self.is_relayed = ask.relayed is not None
        self.sent = len(ask.relayed.tokens) if ask.relayed else 0
        self.most = ask.max_tokens
        self.dropped = 4 if mode == "overflow" and ask.truncate and ask.truncate_ahead else 0
        if mode == "echo":
            self.words = iter([json.dumps(msgspec.to_builtins(ask), sort_keys=True)])
        elif mode in ("forever", "slowly", "crash", "fail"):
            self.words = itertools.repeat("word ")
        else:
            self.words = iter(["you ", "said: ", *(f"{word} " for word in words)])
        self.words = itertools.islice(self.words, self.sent, None)


def main() -> int:
    fd, options = EngineOptions.parse(sys.argv[1:])
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        engine = FakeEngine(fd, options)
    except OSError as exc:
        text = f"The data port {options.host}:{options.port} cannot be opened ({exc.strerror})."
        message = msgspec.to_builtins(events.StartFailed(text))
        socket.socket(fileno=fd).sendall(encode_line(message))
        return 1
    with contextlib.suppress(ConnectionError):  # the agent has gone; a real engine is silent too
        engine.run()
    return 0


if __name__ == "__main__":
    sys.exit(main())
