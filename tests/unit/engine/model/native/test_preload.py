"""What a waiting rank loads of the next block: all of its own weights once, and nothing else."""

import ctypes
from bisect import bisect_right
from collections import Counter
from ctypes import CFUNCTYPE, c_int, c_int64, c_void_p

import pytest

from coeld.engine.model.batch import Batch, Opening, Segment
from coeld.engine.model.graphs import Graph
from coeld.engine.model.native import function, structs
from coeld.engine.model.weights import Weights
from coeld.engine.parallel.mesh import Mesh
from coeld.engine.parallel.rank import Rank
from coeld.engine.parallel.transport.frames import GroupPlan, RankInfo
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.importer import Precision
from coeld.sizing.shares import borders
from coeld.store.store import Store
from coeld.wire.layout import Block
from lab.engines.span_devices import A, B
from lab.models.importing import import_file
from lab.models.quantized import TYPES, write_granite
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_hybrids import HYBRIDS, write_hybrid

VISIT = CFUNCTYPE(c_int, c_void_p, c_int64, c_int64)

Ranges = list[tuple[int, int]]


class Walk(ctypes.Structure):
    _fields_ = (
        *structs.int64_fields("args rows hidden thread threads"),
        ("visit", VISIT),
        *structs.int64_fields("data ended"),
    )


def walked(graph: Graph, args: structs.Pass, threads: int, visits_max: int = 1 << 30) -> Ranges:
    """Return the addresses and sizes that all threads visit in all nodes."""
    found: Ranges = []
    visit = VISIT(lambda _data, at, size: found.append((at, size)) or len(found) < visits_max)
    for node in graph._nodes:
        for thread in range(threads):
            walk = Walk(
                ctypes.addressof(args), args.segment_count, graph._width, thread, threads, visit
            )
            function("coeld_walk_node", "", "pp")(ctypes.addressof(walk), node.ctypes.data)
    return found


def merged(ranges: Ranges) -> Ranges:
    """Join neighbours, which must not overlap."""
    found: Ranges = []
    for at, size in sorted(ranges):
        end = sum(found[-1]) if found else 0
        assert at >= end
        found[-1:] = (
            [(found[-1][0], found[-1][1] + size)] if at == end else [*found[-1:], (at, size)]
        )
    return found


class Decode:
    """Walks the graph of the first of two ranks, in the pass after two prompts."""

    def __init__(self, store: Store, manifest, monkeypatch, lengths=(70, 64)) -> None:
        self.model = model = OpenModel(manifest, store)
        model.hold_everything()
        layers = manifest.shape.layers
        _, middle, lots = borders(layers * manifest.shape.experts, [1, 1])
        blocks = Block(A, 0, layers, 0, middle), Block(B, 0, layers, middle, lots)
        ranks = RankInfo(A, 1, ("", 0), b""), RankInfo(B, 1, ("", 0), b"")
        self.mesh = Mesh(model.runner, GroupPlan(0, 0, ranks, blocks))
        self.rank = Rank(model.local, range(layers), self.mesh, False)
        self.rank.open(Opening([(0, []), (1, [])], model.scheduler.kv_bits))
        self._forward(
            [Segment(number, 0, [5 + number] * length, 1) for number, length in enumerate(lengths)]
        )
        run = Graph.run

        def walk_and_run(graph: Graph, x, args):
            self.graph, self.first_visits = graph, walked(graph, args, 1, visits_max=1)
            self.by_one, self.by_three = walked(graph, args, 1), walked(graph, args, 3)
            return run(graph, x, args)

        monkeypatch.setattr(Graph, "run", walk_and_run)
        self._forward([Segment(number, length, [7], 1) for number, length in enumerate(lengths)])

    def _forward(self, segments: list[Segment]) -> None:
        table, tokens = self.model.manifest.ngram_table, sum(len(each.keys) for each in segments)
        ngrams = bytes(tokens * table.token_bytes if table else 0)
        self.rank.hidden_states(Batch(segments, ngrams=ngrams), None)

    def tensors(self) -> dict[int, tuple[str, int]]:
        """Return the name and size of each tensor in memory, by its address."""
        kept = self.graph._kept
        blobs = [each for each in kept if isinstance(each, Weights)]
        blobs += [each for parts in self.model.experts.held.weights.values() for each in parts]
        named = [("norm", each) for each in kept if not isinstance(each, Weights)]
        named += [item for blob in blobs for item in blob.tensors.items()]
        return {array.ctypes.data: (name, array.nbytes) for name, array in named}

    def pages(self) -> dict[int, tuple[str, int]]:
        found, size = {}, self.rank.tables[0].share.format.bytes
        for table in self.rank.tables.values():
            found |= {page.memory.ctypes.data: ("page", size) for page in table.pages}
            if live := table.recurrent[0]:
                found[c_int64.from_address(live).value] = "state", size
        return found


def check(decode: Decode) -> set[str]:
    """Return the names of what is loaded."""
    assert merged(decode.by_three) == merged(decode.by_one)
    assert len(decode.first_visits) <= len(decode.graph._nodes)
    tensors = decode.tensors()
    arrays, loaded = tensors | decode.pages(), Counter[int]()
    starts = sorted(arrays)
    for at, size in decode.by_one:
        start = starts[bisect_right(starts, at) - 1]
        assert start <= at < at + size <= start + arrays[start][1]
        loaded[start] += size
    assert all(loaded[start] == tensors[start][1] for start in loaded.keys() & tensors.keys())
    matrices = decode.model.experts.held.shards[..., :-2].reshape(*decode.mesh.shards.shape, 4, -1)
    weights_and_scales = matrices[..., 2:4]
    assert {*weights_and_scales[decode.mesh.shards].flat} - {0} <= loaded.keys()
    assert {*weights_and_scales[~decode.mesh.shards].flat}.isdisjoint(loaded)
    return {arrays[start][0].partition(".")[0] for start in loaded}


@pytest.mark.parametrize(
    ("family", "precision", "expected"),
    [
        ("llama", Precision(3, 4), "fc1 fc2"),
        ("qwen3_moe", Precision(32, 32), "router"),
        ("gemma4", Precision(), "router"),
        ("lfm2_moe", Precision(), "router in"),
        ("qwen3_5", Precision(), "fc1 in z state"),
        ("qwen4_moe", Precision(), "router in z state"),
    ],
)
def test_every_kind_of_block_is_loaded(tmp_path, monkeypatch, family, precision, expected) -> None:
    source = (write_hybrid if family in HYBRIDS else write_folder)(tmp_path / family, family)
    store = Store(tmp_path / "store")
    manifest = import_file(store, source, "tiny", precision=precision)
    loaded = check(Decode(store, manifest, monkeypatch))
    assert {"page", *expected.split()} <= loaded, loaded


def test_a_tail_loads_only_queries_and_the_pages_of_its_sources(tmp_path, monkeypatch) -> None:
    store = Store(tmp_path / "store")
    manifest = import_file(store, write_hybrid(tmp_path / "m", "gemma4_edge"), "tiny")
    decode = Decode(store, manifest, monkeypatch)
    arrays, loaded = (decode.tensors() | decode.pages()).items(), set()
    for at, size in decode.by_one:
        (name,) = (name for start, (name, n) in arrays if start <= at <= start + n - size)
        loaded.add(name)
    assert {"page", "qkv.w", "fc1.w"} <= loaded


@pytest.mark.parametrize(
    "kinds",
    [
        "Q4_0 Q4_K Q6_K",
        *(pytest.param(kind, marks=pytest.mark.slow) for kind in TYPES if kind != "NVFP4"),
    ],
)
def test_every_weight_type_is_loaded(tmp_path, monkeypatch, kinds) -> None:
    store = Store(tmp_path / "store")
    source = write_granite(tmp_path / "m.gguf", kinds.split(), 1, experts=2, bfloat16=True)
    manifest = import_file(store, source, "tiny")
    assert check(Decode(store, manifest, monkeypatch, (3, 9))) >= {
        "page",
        "router",
        "q",
        "k",
        "v",
        "o",
    }
