"""Real engines, each on a device of a lab, with everybody's routes."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from coeld.ids import Lot, NodeId
from coeld.store.manifest import Manifest
from coeld.wire.routes import RouteTable
from lab.engines.layouts import Span, layout_of
from lab.network.lab import Lab
from tests.harness.engine import Engine


@contextmanager
def engines_in(
    lab: Lab,
    store: Path,
    manifest: Manifest,
    shares: Mapping[str, Sequence[Lot]],
    route: Sequence[Span] = (),
    **options: object,
) -> Iterator[dict[str, Engine]]:
    """By the names of devices: one for each of `shares`, with its lots loaded."""
    engines = {
        name: Engine(
            store,
            node=node_of(name),
            host=lab.addresses[name],
            start=lambda command, name=name, **popen: lab.start(name, command, **popen),
            **{"call_deadline_ms": 500} | options,
        )
        for name in shares
    }
    ports = {name: engine.hear("ready")["data_port"] for name, engine in engines.items()}
    addresses = {node_of(name): (lab.addresses[name], port) for name, port in ports.items()}
    held = {node_of(name): lots for name, lots in shares.items()}
    table = RouteTable(manifest.hash, layout_of(manifest.shape, held, route), addresses)
    for name, engine in engines.items():
        engine.say("open", model=manifest.name, hash=manifest.hash)
        engine.hear("opened")
        engine.load(shares[name])
        engine.hear("loaded")
        engine.follow(table)
    yield engines
    for engine in engines.values():
        engine.close()


def node_of(name: str) -> NodeId:
    return NodeId(name * 16)
