"""What agent and engine say to each other over the socket pair they share.

One JSON object per line (UTF-8, at most LINE_BYTES_MAX). The agent starts the engine with one end
of a socket pair as an inherited file descriptor; when that closes, the engine ends. So neither
outlives the other and there is no path to clean up.

The engine holds one model in each of its slots. Orders and events about a model have `slot`, a
number that is 0 if it is left out.

Agent to engine (`op`):
    open        {model: name, hash}           open a version of a model of the store: its trunk, its
                tokenizer. The slot's model is let go first, with all requests and lots
    close       {}              only let it go
    routes      {table}         a coeld.common.routes.RouteTable
    progress    {}              the swarm is still loading the model, and has got further
    load        {lots: [[layer, expert], …], form}            a coeld.common.lot_sets.Form
    drop        {lots}
    generate    {id, …}         what is asked: the fields of coeld.common.asking.Ask
    embed       {id, texts: [str | [token]], truncate: bool}
    tokenize    {id, text: str | Ask, special: bool}          special: with tokens that begin one
    detokenize  {id, tokens}
    cancel      {id}
    stats       {}
    ping        {}              its main thread answers, whatever the others compute or load
    quit        {}

Engine to agent (`ev`):
    ready       {data_host, data_port, kernels: Kernels.to_json()}   first thing after start
    opened      {model: name, context_tokens, trunk_bytes, hash}
    failed      {model, type, message}                        could not open it
    loaded      {lots}
    load_failed {lots, why}
    gpu         {status}        a coeld.engine.gpu.speeds.GpuStatus, when it has changed
    admitted, progress, token, done    {id, …}                the fields of what
    coeld.common.asking.Said
                                                              has by that name. done:
                                                              stalls: [seconds] waited for owners;
                                                              splits: see coeld.engine.answer;
                wire: of rows to and from peers, see coeld.engine.answer
                narrow: {experts, of, bits}   the most experts held in fewer bits meanwhile
    vector      {id, vector}    of the next text; then done {id, prompt_tokens, truncated}
    part, done  {id, tokens} or {id, text}                    of tokenize, detokenize, in chunks
    error       {id, type, message, param?, code?, missing_bytes?}   ends that request
    call_failed {node, why}
    use         {requests, prompt_tokens, tokens, experts: {}}   asked of this device since the
                                                              last time
    measured    {links: [[node, rtt_us, rtt_p99_us, mb_per_s], …]}   see
    coeld.engine.distributed.links;  when
                                                              it has changed, at most every 2 s
    stats       {rss_bytes, weights_bytes, mapped_bytes, kv_bytes, guest_kv_bytes, kv_limit_bytes,
                 preemptions, lots, requests, waiting,
                 asked: {requests, prompt_tokens, tokens} since the start, peers:
                 {node: {calls, failures, late, rtt_us_p50}}, avoided: {node: why},
                 steps: "…plan in one line…", token_us,
                 costs: []}   token_us: what a token of a lone answer takes
    pong        {}
    pausing     {longest_s}     for so long it may not answer pings; 0: it is over

`type` is the class name from coeld.common.errors, so that the agent raises what the engine raised.
"""

import argparse
import json
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, dataclass, fields
from pathlib import Path
from typing import Any, Final

from coeld.common import errors
from coeld.common.demand import SLOTS_MAX
from coeld.common.errors import CoeldError, FrameError
from coeld.common.ids import NodeId

LINE_BYTES_MAX: Final = 96 << 20
"""A prompt may be long: the images of an API request and of a stored response, and up to 1.5 times
their text (that in UTF-16, this in UTF-8). Nothing else comes close."""

EMBEDDING_SLOT: Final = SLOTS_MAX
"""Has all embedding models: its orders `embed` and `close` name one as `model`."""
ERROR_FIELDS: Final = ("param", "code", "missing_bytes", "tokens")
"""What some errors carry besides their message."""
ENGINE_COMMAND: Final = (sys.executable, "-m", "coeld.engine")


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineOptions:
    """What the agent tells the engine on its command line: `--store-dir`, `--node`, …"""

    store_dir: Path
    node: NodeId
    swarm: str
    host: str
    port: int
    """Of the data path; 0 for any free one."""
    threads: int
    context_tokens: int
    requests_max: int
    call_deadline_ms: int
    patience_s: float
    kl_budget: float
    budget_mb: int = 0
    kv_cache_bits: int = 16
    kv_cache_mb: int = 0
    prefix_cache_disk_mb: int = 0
    image_pixels_max: int = 1 << 22
    speculation: str = "auto"
    gpu: str = "off"
    gpu_memory_mb: int = 0
    calibration: Path
    """The file where speeds that were measured are remembered; the prefix cache lies beside it."""
    credentials: str = ""
    """File with this device's certificate and key; empty: nothing is encrypted."""

    def arguments(self, fd: int) -> list[str]:
        """The command line; `fd` is the engine's end of the socket pair."""
        values = {"fd": fd, **{field.name: getattr(self, field.name) for field in fields(self)}}
        named = ((f"--{name.replace('_', '-')}", str(value)) for name, value in values.items())
        return [word for pair in named for word in pair]

    @staticmethod
    def parse(arguments: Sequence[str] | None = None) -> "tuple[int, EngineOptions]":
        """The inverse of `arguments`: (fd, options). Exits with a usage message like argparse."""
        parser = argparse.ArgumentParser(prog="coeld.engine", description="Started by the agent.")
        parser.add_argument("--fd", type=int, required=True)
        for field in fields(EngineOptions):
            flag = f"--{field.name.replace('_', '-')}"
            needed = field.default is MISSING
            parser.add_argument(flag, type=field.type, required=needed, default=field.default)
        values = vars(parser.parse_args(arguments))
        return values.pop("fd"), EngineOptions(**values)


def encode(message: dict[str, Any]) -> bytes:
    """A message as a line, not longer than the same texts were in the body of an API request."""
    text = json.dumps(message, separators=(",", ":"), ensure_ascii=False)
    return text.encode("utf-8", "surrogatepass") + b"\n"  # names of files may hold any bytes


def decode(line: bytes) -> dict[str, Any]:
    """One line to a message. Raises FrameError."""
    try:
        value = json.loads(line)
    except ValueError as exc:
        raise FrameError(f"not JSON: {line[:80]!r}") from exc
    if not isinstance(value, dict):
        raise FrameError(f"not an object: {line[:80]!r}")
    return value


class Link:
    """The engine's end. Reading belongs to the main thread; any thread may write. When the agent's
    end closes, reading ends, and so does the engine."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._file = sock.makefile("rb")
        self._lock = threading.Lock()

    def messages(self) -> Iterator[dict[str, Any]]:
        """What the agent says, until it goes away. Raises FrameError: then the agent is broken."""
        while True:
            try:
                line = self._file.readline(LINE_BYTES_MAX + 1)
            except OSError:
                return
            if not line:
                return
            if len(line) > LINE_BYTES_MAX:
                raise FrameError("a line from the agent is too long")
            yield decode(line)

    def say(self, event: str, **fields: Any) -> None:
        """Tell the agent. Silent once it is gone: the main thread notices by itself."""
        line = encode({"ev": event, **fields})
        try:
            with self._lock:
                self._sock.sendall(line)
        except OSError:
            return

    def close(self) -> None:
        self._file.close()
        self._sock.close()


def error_to_json(exc: Exception) -> dict[str, Any]:
    """`type`, `message` and what else the error carries."""
    name = type(exc).__name__
    plain = "not enough memory is free on this device" if isinstance(exc, MemoryError) else name
    value: dict[str, Any] = {"type": name, "message": str(exc) or plain}
    fields = {name: getattr(exc, name, None) for name in ERROR_FIELDS}
    return value | {name: field for name, field in fields.items() if field is not None}


def error_from_json(value: dict[str, Any]) -> CoeldError:
    """The error that `error_to_json` was given; CoeldError for a type it does not know."""
    kind = getattr(errors, str(value.get("type")), CoeldError)
    if not (isinstance(kind, type) and issubclass(kind, CoeldError)):
        kind = CoeldError
    error: CoeldError = kind.__new__(kind)
    Exception.__init__(error, str(value.get("message", "")))
    for name in ERROR_FIELDS:
        setattr(error, name, value.get(name))
    return error
