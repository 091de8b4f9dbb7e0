"""Runs a job for the agent in a child process, because the job needs numpy or takes seconds.

`python -m coeld.agent.catalogue.job_process FD` reads one order from that socket and answers with
lines of JSON: any `progress`, then `done` or `error`. It is interrupted when the socket closes.

    install   {store, reserve_bytes, name, source, trusted, socket, first_contact_s}
              progress {stage, completed, total}; notice {text}; waiting {text}; done {}
    predict   {store, status}  done {fits: {name: as in `coeld model list --json`},
              encoders: {name: bytes of memory}}
"""

import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from coeld.agent.shared_state.alias_file import set_own_defaults
from coeld.errors import CoeldError, ModelError
from coeld.host.daemon_client import room_elsewhere
from coeld.host.json_lines import LineSocket
from coeld.importing.install import install, usable_source
from coeld.importing.install_options import InstallHooks, InstallOptions
from coeld.importing.progress import stage_of
from coeld.importing.sources.catalogue import catalogue, lookup
from coeld.importing.sources.hub_reference import parse_reference
from coeld.importing.sources.pacing import DownloadLimits
from coeld.importing.sources.resolve import ModelSource
from coeld.planning.fit import catalogue_demand, encoder_memory, named_fit
from coeld.planning.fleet import swarm_machines
from coeld.store.damage import needs_repair
from coeld.store.store import Store
from coeld.wire.ipc.failure import Failure
from coeld.wire.status import DaemonStatus

REPORT_S: Final = 0.2
"""Progress within a stage is reported at most this often."""
SEPARATE_PARTS: Final = "vision encoder", "draft head"
"""These count their own bytes. They are not reported, since the progress would jump back."""


def _hub_source(text: str) -> ModelSource:
    """Resolves `text` against the catalogue or the hub, and never takes it for a path."""
    entry = lookup(text)
    reference = parse_reference(entry.source if entry else text)
    return ModelSource(reference, entry.name if entry else reference.label, entry)


def _install(link: LineSocket, store: Store, order: dict[str, Any]) -> dict[str, Any]:
    name = order["name"]

    def notify(line: str) -> None:
        link.write({"ev": "notice", "text": line})

    source = (
        usable_source(order["source"], notify) if order["trusted"] else _hub_source(order["source"])
    )
    reported_s: dict[str, float] = {}

    def report(done: int, total: int, what: str) -> None:
        if what in SEPARATE_PARTS:
            return
        stage = stage_of(what)
        now_s = time.monotonic()
        if done and (done == total or now_s - reported_s.get(stage, 0.0) >= REPORT_S):
            reported_s[stage] = now_s
            link.write({"ev": "progress", "stage": stage, "completed": done, "total": total})

    hooks = InstallHooks(
        progress=report,
        notify=notify,
        disk_full_advice=partial(room_elsewhere, Path(order["socket"])),
        save_defaults=set_own_defaults,
        on_wait=lambda line: link.write({"ev": "waiting", "text": line}),
    )
    limits = DownloadLimits(first_contact_s=order["first_contact_s"])
    options = InstallOptions(damaged=needs_repair(store, name), limits=limits)
    install(store, source, name, options, hooks)
    return {}


def _predict(store: Store, status: DaemonStatus) -> dict[str, Any]:
    machines = swarm_machines(status, needs_engine=False)
    requantize = not any(member.requantize_off for member in status.node.members)
    demands = {e.name: catalogue_demand(e) for e in catalogue() if e.kind == "chat"}
    for name in store.names():
        with suppress(ModelError):
            demands[name] = store.manifest(name).demand()
    fits = {name: named_fit(name, demand, machines, requantize) for name, demand in demands.items()}
    return {"fits": fits, "encoders": encoder_memory(store)}


def _interrupt_when_closed(link: LineSocket) -> None:
    link.read()
    os.kill(os.getpid(), signal.SIGINT)


def _main(fd: int) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    link = LineSocket(socket.socket(fileno=fd))
    if (order := link.read()) is None:
        return
    threading.Thread(
        target=_interrupt_when_closed, args=(link,), name="parent", daemon=True
    ).start()
    store = Store(Path(order["store"]), order.get("reserve_bytes", 0))
    try:
        if order["op"] == "install":
            result = _install(link, store, order)
        else:
            result = _predict(store, DaemonStatus.from_json(order["status"]))
        outcome = "done"
    except CoeldError as exc:
        outcome, result = "error", msgspec.to_builtins(Failure.of(exc))
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    link.write({"ev": outcome, **result})


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        _main(int(sys.argv[1]))
