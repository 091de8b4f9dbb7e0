"""Injects faults into a real engine. Each is on while a file of its name is in the device's folder.

    hang    its scheduler sleeps, while it still answers pings
    spin    each pass computes for ever, in C and without the GIL
    die     it is killed in each pass
    broken  it exits before it has started
    crash   it aborts when it samples the fifth token of a request with CRASH_SEED, and in each pass
            that has CRASH_TOKENS
    nan     its embeddings are NaN
    wrong   its checksums differ from those of the other ranks
    board   each token of a pass takes 30 ms longer
    slow    each turn of its scheduler takes 50 ms longer, which is about a board's pace

The engine also appends to the file `opened` how many tokens it has to compute of each request that
it opens again, and with `board` to `passes` the position of each pass. Agent and engine append a
line to `connected` for each connection for a request, and to `found` for each finding of their own
in the health table.
"""

import json
import os
import resource
import signal
import sys
import time
import zlib
from pathlib import Path

SITECUSTOMIZE = "import runpy\n\nrunpy.run_path({source!r})['install']({folder!r})\n"
CRASH_SEED, CRASH_TOKENS = 666, [66] * 6
SLOW_S = 0.05
BOARD_TOKEN_S = 0.03


def prepare(folder: Path) -> Path:
    """Return the folder that the device's PYTHONPATH has to name."""
    (site := folder / "site").mkdir(exist_ok=True)
    (site / "sitecustomize.py").write_text(
        SITECUSTOMIZE.format(source=__file__, folder=str(folder))
    )
    return site


def install(name: str) -> None:
    folder = Path(name)

    def record(file: str, value: object) -> None:
        with (folder / file).open("a") as lines:
            print(value, file=lines)

    def before(owner: type, method: str, call) -> None:
        original = getattr(owner, method)
        setattr(owner, method, lambda *a, **k: (call(*a, **k), original(*a, **k))[1])

    def found(table, node: str, condition: str, why: str, is_own: bool = True) -> None:
        if why and is_own:
            record("found", json.dumps([table.clock(), node, condition, why]))

    if {"up", "coeld.engine"} & {*sys.orig_argv}:
        from coeld.wire.health import HealthTable

        before(HealthTable, "note", found)

    if "up" in sys.orig_argv:
        from coeld.agent.support.http_client import HttpConnection

        before(HttpConnection, "_connect", lambda *_: record("connected", "agent"))
    if "coeld.engine" not in sys.orig_argv:
        return
    if (folder / "broken").exists():
        os._exit(1)
    from coeld.engine.core.request import Request
    from coeld.engine.core.scheduler import Scheduler
    from coeld.engine.model.runner import Runner
    from coeld.engine.parallel.mesh import Mesh
    from coeld.engine.parallel.rank import Rank
    from coeld.engine.parallel.transport.client import Peer

    def delay(_scheduler: Scheduler) -> None:
        while (folder / "hang").exists():
            time.sleep(0.25)
        if (folder / "slow").exists():
            time.sleep(SLOW_S)

    def count(request: Request, _sequence: int, cached: list[int], _route: object) -> None:
        if request.generated:
            record("opened", len(request.tokens) - min(cached))

    before(Scheduler, "turn", delay)
    before(Rank, "hidden_states", lambda _rank, batch, *_: _disturb_pass(folder, batch))
    embed = Runner.embed
    Runner.embed = lambda *a: embed(*a) * float("nan") if (folder / "nan").exists() else embed(*a)
    before(Request, "open", count)
    before(Request, "consume", lambda request, *_: _disturb_sampling(folder, request))
    before(Peer, "__init__", lambda *_: record("connected", "engine"))
    gather = Mesh.gather_results
    Mesh.gather_results = lambda mesh, checksum, *rest: gather(
        mesh, checksum ^ (folder / "wrong").exists(), *rest
    )


def _crash(folder: Path) -> None:
    if (folder / "crash").exists():
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.abort()


def _disturb_sampling(folder: Path, request) -> None:
    if request.sampler.sampling.seed == CRASH_SEED and request.generated >= 4:
        _crash(folder)


def _disturb_pass(folder: Path, batch) -> None:
    from coeld.engine.model.batch import TOKEN_MASK
    from coeld.engine.model.progress import PROGRESS

    while (folder / "spin").exists():
        zlib.crc32(bytes(1 << 22))
    if any([key & TOKEN_MASK for key in each.keys[-6:]] == CRASH_TOKENS for each in batch.segments):
        _crash(folder)
    if (folder / "die").exists():
        os.kill(os.getpid(), signal.SIGKILL)
    if (folder / "board").exists():
        with (folder / "passes").open("a") as lines:
            print(batch.segments[0].position, file=lines)
        for _token in batch.segments[0].keys:
            time.sleep(BOARD_TOKEN_S)
            PROGRESS.advance()
