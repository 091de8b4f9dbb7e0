"""One rank of four with simulated peers (all_reduce.c), as a child process of all_reduce.py.

    all_reduce_rank.py MODEL THREADS WAIT_US timers|tcp

For each line of its input it decodes that many tokens, and prints a line of JSON. It imports only
coeld, which may be that of an earlier commit.
"""

import ctypes
import json
import os
import socket
import sys
import time
from contextlib import ExitStack, contextmanager, nullcontext
from enum import IntEnum
from itertools import pairwise
from pathlib import Path
from statistics import median

import msgspec
import numpy as np

from coeld.engine.model import native
from coeld.engine.model.batch import Batch, Opening, Segment, Usage
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.rank import Rank
from coeld.engine.parallel.transport.client import Silence
from coeld.engine.parallel.transport.frames import GroupKey, GroupPlan, RankInfo
from coeld.engine.parallel.transport.sockets import ALL_REDUCE_TIMERS, Congestion, prepare
from coeld.engine.serving.bench.measure import open_local
from coeld.engine.worker.timing import cut_us
from coeld.host.retransmission import tune
from coeld.ids import NodeId
from coeld.sizing.lot_sets import to_bytes
from coeld.sizing.shares import borders
from coeld.store.store import Store, default_store
from coeld.wire.layout import Block

RANKS = 4
PROMPT = list(range(100, 164))
SECRET = bytes(32)
WIRE_NS = 30_000
"""One rank's sums of Qwen3-30B-A3B take this long on gigabit Ethernet."""
SEGMENT_BYTES = 1448
SHIM = ctypes.CDLL(None)

Part = IntEnum(
    "Part", "SEND_SUMS TAKE_SUMS LAST_ANSWER PACK ENCRYPT SEND RECEIVE DECRYPT UNPACK", start=0
)


class SimulatedGroup:
    def __init__(self, name: str, threads: int, encrypted: bool) -> None:
        store = Store(default_store())
        self.model = model = open_local(store, store.manifest(name), threads)
        layers = model.manifest.shape.layers
        nodes = [NodeId(f"{n:016x}") for n in range(RANKS)]
        ends = pairwise(borders(layers * model.manifest.shape.experts, [1] * RANKS))
        blocks = tuple(Block(node, 0, layers, *e) for node, e in zip(nodes, ends, strict=True))
        ranks = tuple(RankInfo(n, 1, ("", 0), to_bytes(model.experts.held.bits)) for n in nodes)
        key = GroupKey((SECRET, SECRET), False) if encrypted else None
        self._mesh = Mesh(model.runner, GroupPlan(0, 0, ranks, blocks, key))
        self._rank = Rank(model.local, range(layers), self._mesh, False)
        self._rank.open(Opening([(0, [])], model.scheduler.kv_bits))
        self._rank.forward(Batch([Segment(0, 0, PROMPT, 1)]), None, Usage())
        self._position = len(PROMPT)
        self._tuner = getattr(model.local, "waits", None)  # earlier commits have none

    def connect(self, wires: list[int]) -> None:
        self._mesh.channels[0].use(dict(enumerate(wires, 1)), Silence(self.model.peers, [], 0.0))

    def decode(self, tokens: int) -> float:
        """Return the seconds per token. Tokens differ, and so do their experts."""
        began_s = time.perf_counter()
        for position in range(self._position, self._position + tokens):
            batch = Batch([Segment(0, position, [100 + position], 1)])
            if self._tuner:
                batch = batch._replace(trial=self._tuner.schedule.next_trial(1))
            self._rank.forward(batch, None, Usage())
        self._position += tokens
        return (time.perf_counter() - began_s) / tokens

    def choice(self) -> dict | None:
        return msgspec.to_builtins(self._tuner.stats()) if self._tuner else None


def connect_peers(opened: ExitStack) -> list[int]:
    """Return the rank's ends of TCP connections to the peers, with Ethernet's segment size."""
    server, wires = opened.enter_context(socket.create_server(("127.0.0.1", 0))), []
    for index in range(RANKS - 1):
        near = opened.enter_context(socket.socket())
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        near.connect(server.getsockname())
        far = opened.enter_context(server.accept()[0])
        for end in near, far:
            prepare(end)
            Congestion(end).suit(0)
            tune(end, ALL_REDUCE_TIMERS)
        SHIM.add_peer(index, far.fileno(), SECRET)
        wires.append(near.fileno())
    return wires


@contextmanager
def running_peers(core: int, wait_ns: int):
    SHIM.start_peers(core, ctypes.c_int64(wait_ns), ctypes.c_int64(WIRE_NS))
    try:
        yield
    finally:
        SHIM.stop_peers()


def critical_path_us(events: np.ndarray) -> dict[str, float]:
    """Divide one all-reduce's critical path: all of sending, and all that follows when the last
    peer begins to send. The path has three sends, so that peer's counts in place of the rank's
    last. Whatever it takes beyond that is the cost of waking the rank. Sends may overlap."""
    part, begin, end = events.T
    sends = events[part == Part.SEND, 1:] / 1000
    sending = np.isin(part, [Part.SEND_SUMS, Part.PACK, Part.ENCRYPT, Part.SEND])
    begin = np.where(sending, begin, np.maximum(begin, end[-1]))
    us = np.bincount(part, np.maximum(0, end - begin), len(Part)) / 1000
    us[Part.SEND] = sends.max() - sends.min()
    total = us[Part.SEND_SUMS] + us[Part.TAKE_SUMS] - (sends[-1, 1] - sends[-1, 0])
    parts = {each.name.lower(): us[each] for each in Part if each >= Part.PACK}
    return parts | {"waking and poll": total - sum(parts.values()), "total": total}


def logged_parts_us() -> dict[str, float]:
    """Empty the log, and return the medians of its all-reduces."""
    count = ctypes.c_int64.in_dll(SHIM, "event_count")
    log = np.array((ctypes.c_int64 * 3 * count.value).in_dll(SHIM, "events"))
    count.value, ends = 0, np.flatnonzero(log[:, 0] == Part.LAST_ANSWER) + 1
    paths = [*map(critical_path_us, np.split(log, ends)[:-1])]
    return {name: median(path[name] for path in paths) for name in paths[0]}


def share_core_with_peers(cores: list[int]) -> None:
    """Give the calling thread the first core. The pool's worker gets the last, but only while the
    peers do not need it."""
    os.sched_setaffinity(0, cores[:1])
    for thread in Path("/proc/self/task").iterdir():
        if (thread / "comm").read_text() == "engine.kernels\n":
            os.sched_setaffinity(int(thread.name), cores[-1:])
            os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))


def main(name: str, threads: str, wait_us: str, peers: str) -> None:
    cores, wait_ns, tcp = sorted(os.sched_getaffinity(0)), 1000 * int(wait_us), peers == "tcp"
    os.sched_setaffinity(0, cores[: int(threads)])
    SHIM.use_kernels(native.library().encode())
    group = SimulatedGroup(name, int(threads), encrypted=tcp)
    with ExitStack() as opened:
        if tcp:
            share_core_with_peers(cores)
            group.connect(connect_peers(opened))
        else:
            group.connect([SHIM.new_echo(ctypes.c_int64(wait_ns)) for _ in range(RANKS - 1)])
        for line in sys.stdin:
            with running_peers(cores[-1], wait_ns) if tcp else nullcontext():
                token_s = group.decode(int(line))
            parts = logged_parts_us() | {"the cost model's call": cut_us()} if tcp else {}
            print(json.dumps({"token_s": token_s, "parts": parts, "choice": group.choice()}))
            sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
