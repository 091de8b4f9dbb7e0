"""Generates the inputs of tests.compatibility.derived. Only the recorder imports this file, with
the baseline's `coeld` and `lab`: the tests read the inputs from the record."""

import tempfile
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from random import Random
from unittest.mock import patch

import msgspec

from coeld.importing.importer import Precision
from coeld.store.store import Store
from coeld.trust.join_token import Token
from coeld.trust.sealing import Sealer
from coeld.trust.swarm_key import SwarmKey
from coeld.wire import shared_table as rows
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Alias, Installed, Priority, Release, Want
from coeld.wire.layout import Block, Layout, Participant, Standing
from coeld.wire.records import DeviceRecord, MemberEntry, Status
from lab.models.importing import import_file
from lab.models.quantized import write_granite
from lab.models.tiny_checkpoints import FAMILIES, write_folder
from lab.models.tiny_gguf import write_tiny_llama
from lab.models.tiny_hybrids import HYBRIDS, write_hybrid
from tests.compatibility.derived import Json

SEEDS = range(40)
NAMES = "a", "b", "c", "d", "e", "f"
GGML_TYPES = ["Q4_0"], ["Q4_K", "Q6_K"], ["Q8_0", "Q5_K", "Q3_K"], ["Q2_K", "IQ4_XS"]


def cases() -> dict[str, dict[str, Json]]:
    """Return the cases of each derivation, by their names."""
    seeded = {
        each.__name__: {f"seed {seed}": msgspec.to_builtins(each(Random(seed))) for seed in SEEDS}
        for each in (bids, views, tables, open_models, secrets)
    }
    with tempfile.TemporaryDirectory() as folder:
        return seeded | {"models": dict(models(Path(folder)))}


def bids(rng: Random) -> Json:
    layers, experts = rng.randint(3, 12), rng.randint(4, 16)
    nodes = [_hex(rng, 8) for _ in range(6)]
    layouts = [_layout(rng, nodes[: rng.randint(4, 6)], layers, experts) for _ in range(12)]
    return {"layers": layers, "experts": experts, "bids": [each.data.hex() for each in layouts]}


def _layout(rng: Random, nodes: list[str], layers: int, experts: int) -> Layout:
    """Generations and prices have few values, so that each criterion of the order decides often."""
    primary, standby = [], []
    for first, stop in _cut(rng, layers, rng.randint(1, 3)):
        group = rng.sample(nodes, rng.randint(1, 3))
        ranges = _cut(rng, (stop - first) * experts, len(group))
        for node, (begin, end) in zip(group, ranges, strict=True):
            primary.append(block := Block(node, first, stop, begin, end))
            other = rng.choice([each for each in nodes if each != node])
            standby.append((block._replace(device=other),) if rng.random() < 0.9 else ())
    return Layout(
        experts,
        tuple(Participant(n, rng.randint(1, 99), rng.choice([*Standing])) for n in nodes),
        tuple(primary),
        tuple(standby),
        requantized=tuple(sorted(rng.sample(range(layers), rng.randint(0, 2)))),
        generation=rng.randint(1, 2),
        price_ns=rng.randint(1, 2),
        bidder=rng.choice(nodes),
    )


def views(rng: Random) -> Json:
    members = [
        MemberEntry(_hex(rng, 8), rng.randint(0, 9), rng.randint(0, 99), 0, rng.choice([*Status]))
        for _ in range(rng.randint(1, 80))
    ]
    return {"members": members}


def tables(rng: Random) -> Json:
    nodes, secrets = [_hex(rng, 8) for _ in range(4)], [_hex(rng, 32) for _ in range(3)]
    key, tokens = _hex(rng, 32), [_token(rng).record for _ in range(3)]
    api_keys = [rows.ApiKeyRow(name, _hex(rng, 32)) for name in NAMES[:3]]
    ids = [*nodes, *(each.id for each in api_keys)]
    removals = [
        rows.RemovalRow(secret, key, (nodes[0],), tuple(sorted(rng.sample(ids[1:], 4))))
        for secret in secrets
    ]

    def some(choices: list) -> tuple:
        return tuple(sorted(each for each in choices if rng.random() < 0.6))

    def alias(name: str) -> Alias:
        defaults = Defaults(
            system=rng.choice(["", "Be brief."]),
            temperature=rng.choice([None, 0.5]),
            fallbacks=rng.choice([(), ("e", "f")]),
        )
        return Alias(name, rng.randint(1, 2), rng.choice(["", "c", "d"]), defaults)

    def copy() -> rows.SharedTable:
        return rows.SharedTable(
            some([rows.MemberRow(n, rng.randint(0, 2), rng.random() < 0.2) for n in nodes]),
            some([rng.choice([each, each.ended("revoked")]) for each in tokens]),
            some([rows.ApiKeyRow(k.name, k.hash, rng.random() < 0.3) for k in api_keys]),
            some(removals[: rng.randint(0, 3)]),
            some([alias(name) for name in NAMES[:2]]),
            some([rows.DeletionRow(n, "c", key, rng.randint(1, 2)) for n in nodes]),
        )

    return {"copies": [copy(), copy()], "key": key}


def open_models(rng: Random) -> Json:
    def model(name: str) -> Installed:
        size = rng.randint(100, 4000)
        return Installed(
            name,
            Release(rng.randint(1, 2), _hex(rng, 32)),
            trunk_bytes=size // 20,
            lots_bytes=size,
            least_bytes=size * 6 // 10,
            slack_bytes=size // 100,
            offloaded_bytes=size // 5,
            dimensions=384 if rng.random() < 0.1 else 0,
        )

    def record() -> DeviceRecord:
        names = rng.sample(NAMES, rng.randint(0, 4))
        priorities = [each for each in Priority if each >= Priority.IDLE]
        return DeviceRecord(
            _hex(rng, 8),
            1,
            1,
            memory_budget_bytes=rng.randint(200, 5000),
            offload_bytes=rng.choice([0, 0, 0, 10_000]),
            requantize_off=rng.random() < 0.2,
            installed=tuple(map(model, rng.sample(NAMES, rng.randint(2, 6)))),
            wants=tuple(Want(name, rng.choice(priorities), rng.randint(0, 3)) for name in names),
        )

    return {"records": [record().data.hex() for _ in range(rng.randint(1, 4))]}


def secrets(rng: Random) -> Json:
    key, topic = SwarmKey("swarm", _hex(rng, 32)), f"coeld/1/swarm/all/{_hex(rng, 8)}"
    with patch("secrets.token_bytes", rng.randbytes):  # the salt
        sealed = Sealer(key).seal(topic, rng.randbytes(8))
    return {"token": _token(rng).text, "key": key, "topic": topic, "sealed": sealed.hex()}


def models(folder: Path) -> Iterator[tuple[str, Json]]:
    """Yield the manifest of a small model of each family, of several GGUF types, and with mixed
    precision."""
    sources = {name: write_folder(folder / name, name) for name in FAMILIES}
    sources |= {name: write_hybrid(folder / name, name) for name in HYBRIDS}
    for kinds in GGML_TYPES:
        write_granite(path := folder / f"{'-'.join(kinds).lower()}.gguf", kinds, experts=4)
        sources[path.stem] = path
    sources["sliced"] = write_tiny_llama(folder / "sliced.gguf", layers=3)
    sources["mixed"] = sources["qwen3_moe"]
    for name, source in sources.items():
        precision = Precision(((8, 4) * 4,) * 3) if name == "mixed" else None
        manifest = import_file(Store(folder / f"{name}-store"), source, name, precision=precision)
        yield name, {"manifest": msgspec.structs.replace(manifest, source=name).to_json()}


def _cut(rng: Random, count: int, parts: int) -> list[tuple[int, int]]:
    return [*pairwise([0, *sorted(rng.sample(range(1, count), parts - 1)), count])]


def _token(rng: Random) -> Token:
    created_at = rng.randint(1, 10**9)
    return Token(rng.randbytes(16), created_at, created_at + 3600, rng.random() < 0.5, ("pi:7",))


def _hex(rng: Random, size_bytes: int) -> str:
    return rng.randbytes(size_bytes).hex()
