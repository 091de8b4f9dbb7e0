"""Real engines, each on a device of a lab, with everybody's routes."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from coeld.common.ids import Lot, NodeId
from coeld.common.routes import RouteTable, Span
from coeld.common.store.manifest import Manifest
from tests.harness.engine import Engine
from tests.netlab.lab import Lab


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
            **options,
        )
        for name in shares
    }
    ports = {name: engine.hear("ready")["data_port"] for name, engine in engines.items()}
    lots = manifest.demand().lots()
    owners = {lot: tuple(node_of(n) for n, held in shares.items() if lot in held) for lot in lots}
    addresses = {node_of(name): (lab.addresses[name], port) for name, port in ports.items()}
    table = RouteTable(manifest.hash, 1, owners, addresses)
    table = replace(table, route=tuple(route), spans=tuple(route))
    for name, engine in engines.items():
        engine.say("open", model=manifest.name, hash=manifest.hash)
        engine.hear("opened")
        engine.say("load", lots=list(shares[name]), narrow=False)
        engine.hear("loaded")
        engine.say("routes", table=table.to_json())
    yield engines
    for engine in engines.values():
        engine.close()


def node_of(name: str) -> NodeId:
    return NodeId(name * 16)
