"""Shards of attention, the lots that carry them, and who is dealt what."""

import ctypes
import shutil
import weakref
from collections import Counter
from collections.abc import Sequence
from random import Random

import numpy as np
import pytest

from coeld.engine.model.experts import ExpertSet, LotsDamaged
from coeld.engine.model.native import library, structs
from coeld.engine.parallel.mesh import _holders
from coeld.ids import Lot
from coeld.importing.importer import Precision
from coeld.sizing.shares import GROUP_MAX, borders, carriers, shard_count
from coeld.store.shape import SHARDED, attention_bytes, tensor_bytes
from coeld.store.store import Store
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder
from lab.sizes import sized


def dealt(holders: Sequence[int], works: Sequence[int]) -> list[int]:
    """The place of the device that computes each of some equal things, whose `holders` are a bit
    for each place, at least one. Devices do `works` in the same time. What few hold goes first."""
    found, loads = [0] * len(holders), [0] * len(works)
    for at in sorted(range(len(holders)), key=lambda at: holders[at].bit_count()):
        able = (place for place in range(len(works)) if holders[at] >> place & 1)
        found[at] = min(able, key=lambda place: (loads[place] + 1) / works[place])
        loads[found[at]] += 1
    return found


def balanced(holders: Sequence[int], works: Sequence[int]) -> list[int]:
    """As `dealt`; then the busiest device hands things to other holders, as long as these are still
    done before it. Dealing alone can be worse with replicas than without."""
    found, places = dealt(holders, works), range(len(works))
    loads = [found.count(place) for place in places]
    while True:
        busiest = max(places, key=lambda place: loads[place] / works[place])
        own = {holders[at]: at for at in reversed(range(len(found))) if found[at] == busiest}
        able = ((at, place) for bits, at in own.items() for place in places if bits >> place & 1)
        move = min((((loads[to] + 1) / works[to], at, to) for at, to in able), default=None)
        if move is None or move[0] >= loads[busiest] / works[busiest]:
            return found
        _end, at, taker = move
        found[at] = taker
        loads[taker] += 1
        loads[busiest] -= 1


@pytest.mark.parametrize(("experts", "shards"), [(128, 4), (32, 8), (8, 3), (12, 1), (4, 8)])
@pytest.mark.parametrize("works", [(1, 1), (1, 1, 1), (3, 1), (1,) * 5])
def test_over_the_layers_a_share_of_experts_carries_as_much_attention(
    experts, shards, works
) -> None:
    found = [carriers(layer, experts, shards) for layer in range(48)]
    ends = borders(experts, works)
    counts = np.array([[sum(expert < end for expert in layer) for end in ends] for layer in found])
    assert (counts[:, -1] == shards).all()
    excess = np.diff(counts) - np.diff(ends) * shards / experts
    assert np.abs(excess).max() < 1
    assert np.abs(excess.cumsum(axis=0)).max() < 2.5


def test_shards_have_whole_heads_and_whole_blocks() -> None:
    assert shard_count(4, 4096, 32) == 4
    assert shard_count(32, 4096, 32) == 8
    assert shard_count(4, 256, 128) == 2
    assert shard_count(3, 384, 256) == 1


def test_what_all_hold_makes_up_for_what_few_do() -> None:
    assert Counter(dealt([0b111] * 8, (2, 1, 1))) == {0: 4, 1: 2, 2: 2}
    assert dealt([0b11, 0b11, 0b01, 0b01], (1, 1)) == [1, 1, 0, 0]


def test_the_busiest_hands_over_what_dealing_gave_it_too_much() -> None:
    holders, works = [0b011, 0b011, 0b101, 0b101, 0b101, 0b101], (1, 1, 1)
    assert max(Counter(dealt(holders, works)).values()) == 3
    assert Counter(balanced(holders, works)) == {0: 2, 1: 2, 2: 2}


@pytest.mark.parametrize("seed", range(sized(10, 40)))
def test_for_one_row_the_kernels_balance_experts_as_python_does(seed: int) -> None:
    rng, balance = Random(seed), ctypes.CDLL(library()).coeld_balance
    balance.argtypes = [ctypes.c_void_p] * 2 + [ctypes.c_int64] + [ctypes.c_void_p] * 2
    count, most = rng.choice((2, 4, 5, GROUP_MAX)), rng.choice((1, 4, (1 << 32) - 1))
    works, group = [rng.randint(1, most) for _ in range(count)], structs.Group(0, count)
    for member, work in zip(group.members, works, strict=False):
        member.work = work
    parts = np.zeros((60, structs.PART_FIELDS), np.int64)
    parts[:, -1] = sorted(1 << rng.randrange(count) | 1 << rng.randrange(count) for _ in parts)
    asking, ranks = np.array(rng.choices((0, 1), k=60), np.int32), np.zeros(60, np.int32)
    balance(ctypes.addressof(group), parts.ctypes.data, 60, asking.ctypes.data, ranks.ctypes.data)
    holders = parts[asking > 0, -1].tolist()
    assert ranks[asking > 0].tolist() == balanced(holders, works), f"seed {seed}"
    assert (ranks[asking == 0] == -1).all()


def test_a_replica_may_be_dealt_experts_but_never_attention(tiny) -> None:
    everything = (1 << tiny.shape.layers * tiny.shape.experts) - 1
    experts, shards = _holders([everything, 0, 0], [everything, everything, 0], tiny)
    assert ({*experts.flat}, {*shards.flat}) == ({0b011}, {0b001})


def carrying(manifest, layer: int) -> list[Lot]:
    return [Lot(layer, e) for e in carriers(layer, manifest.shape.experts, manifest.shards)]


@pytest.mark.parametrize(("family", "bits"), [("gpt_oss", 32), ("gpt_oss", 8), ("qwen3_moe", 4)])
def test_shards_put_together_are_the_stored_attention_bit_for_bit(tmp_path, family, bits) -> None:
    store, folder = Store(tmp_path / "store"), write_folder(tmp_path / family, family)
    manifest = import_file(store, folder, "tiny", precision=Precision(bits, bits))
    experts, shape = ExpertSet(manifest, store), manifest.shape
    experts.load(carrying(manifest, 1))
    shards = [
        part.tensors for _, parts in sorted(experts.held.weights.items()) for part in parts[1:]
    ]
    assert len(shards) == manifest.shards > 1
    ends = (
        np.cumsum([0, shape.heads, shape.kv_heads, shape.kv_heads]) * shape.head_dim // len(shards)
    )
    stored = store.tensors(manifest.trunk[1])
    for name in (name for name in stored if name.startswith(SHARDED)):
        cut = [shard[name] for shard in shards if name in shard]
        if name.startswith("qkv."):
            whole = np.concatenate([each[ends[n] : ends[n + 1]] for n in range(3) for each in cut])
        else:
            whole = np.hstack(cut)
        assert (whole.shape, whole.tobytes()) == (stored[name].shape, stored[name].tobytes()), name


def test_a_shared_expert_is_shared_out_with_the_lots(tmp_path) -> None:
    store = Store(tmp_path / "store")
    manifest = import_file(store, write_folder(tmp_path / "m", "qwen2_moe"), "tiny")
    shape, demand, experts = manifest.shape, manifest.demand(), ExpertSet(manifest, store)
    assert demand.trunk_bytes == 4 * shape.layers * shape.hidden * (2 + shape.experts + 1)
    experts.load([lot for lot in demand.lots() if lot.layer == 0])
    carried = [[*part.tensors] for parts in experts.held.weights.values() for part in parts[1:]]
    assert sum("shared_down.w" in names for names in carried) == manifest.shared_slices == 3
    assert experts.bytes == shape.experts * demand.expert_bytes + demand.attention_bytes


@pytest.mark.parametrize("requantized", [False, True])
def test_a_shard_is_in_memory_only_with_its_carrier(tiny, tiny_store, requantized: bool) -> None:
    experts, lots = ExpertSet(tiny, tiny_store), carrying(tiny, 1)
    experts.load({Lot(1, expert) for expert in range(tiny.shape.experts)} - {*lots}, requantized)
    (expert,) = next(iter(experts.held.weights.values()))
    assert experts.bytes == len(experts.lots) * tensor_bytes(expert.ref)
    experts.load(lots, requantized)
    carried = experts.bytes - len(experts.lots) * tensor_bytes(expert.ref)
    assert carried == attention_bytes(tiny.trunk[1])
    first, *others = (weakref.ref(experts.held.weights[lot][1]) for lot in lots)
    experts.drop(lots[:1])
    assert first() is None
    assert all(other() for other in others)


def test_damaged_attention_costs_its_carriers_only(tiny, tiny_store, tmp_path) -> None:
    store = Store(shutil.copytree(tiny_store.root, tmp_path / "store"))
    path = store.blob_path(tiny.trunk[1])
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    experts, lots = ExpertSet(tiny, store), set(tiny.demand().lots())
    with pytest.raises(LotsDamaged, match="coeld model add") as found:
        experts.load(lots)
    assert found.value.lots == set(carrying(tiny, 1)) == lots - experts.lots
    assert not store.has(tiny.trunk[1])
