"""Dense widths that eight slices do not divide: the same model, on any number of devices."""

from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest
from msgspec import structs

from coeld.engine.model.graphs import some_experts
from coeld.engine.model.native.sessions import CpuSession
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.ids import Lot
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.quantize.precision import Precision, plan_import
from coeld.planning.shape import parse_shape
from coeld.planning.toml_file import shipped
from coeld.store import tiles
from coeld.store.store import Store
from coeld.store.tile_formats import TILE_FORMATS
from lab.models import memory_checkpoint
from lab.models.importing import import_file
from lab.models.memory_checkpoint import gguf_spelling
from lab.models.replicas import Replica, Type
from lab.models.tiny_checkpoints import FAMILIES
from lab.models.tiny_files import write_gguf

TOKENS = range(3, 23)
QWEN = structs.replace(
    parse_shape(shipped("shapes")["Qwen3-4B-Instruct-2507"], "Qwen3-4B"),
    layers=1,
    hidden=256,
    vocab=512,
)
PRIME_WIDTH = 53 * 32


@pytest.fixture(scope="module")
def store(tmp_path_factory) -> Store:
    return Store(tmp_path_factory.mktemp("widths"))


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    folder, llama = tmp_path_factory.mktemp("sources"), FAMILIES["llama"]
    prime = replace(llama, config=llama.config | {"intermediate_size": PRIME_WIDTH})
    uncached = patch.object(memory_checkpoint, "_tensors", memory_checkpoint._tensors.__wrapped__)
    with patch.dict(FAMILIES, llama=prime), uncached:
        padded = write_gguf(folder / "padded.gguf", gguf_spelling("llama"), Type.Q4_0)
    return {"qwen": Replica(QWEN).write(folder / "qwen.gguf"), "padded": padded}


def opened(store, path, precision=None) -> OpenModel:
    manifest = import_file(store, path, f"m{len(store.names())}", precision=precision)
    model = OpenModel(manifest, store)
    model.hold_everything()
    return model


@pytest.fixture(scope="module", params=["qwen", "padded"])
def source(request, sources):
    return sources[request.param]


@pytest.fixture(scope="module")
def model(store, source) -> OpenModel:
    return opened(store, source)


def logits(model: OpenModel) -> np.ndarray:
    return logits_of(model, TOKENS, range(len(TOKENS)))


def stored(model: OpenModel, store: Store, name: str) -> np.ndarray:
    """Returns a matrix of the first layer's feed-forward block, with a row for each neuron."""
    shape, found = model.manifest.shape, []
    for ref in model.manifest.experts[0]:
        tensor = ref.tensors[f"{name}.w"]
        data = np.fromfile(store.blob_path(ref), np.uint8, tensor.bytes, offset=tensor.offset)
        rows = np.arange(shape.hidden if name == "down" else shape.expert_width)
        values = tiles.dequantize(tiles.Tiled(data.reshape(tensor.shape), tensor.format), rows)
        found.append(values.T if name == "down" else values)
    return np.concatenate(found)


def test_slices_hold_the_values_of_the_source_and_then_zeros(model, store, source) -> None:
    shape, file = model.manifest.shape, GgufFile(source)
    assert (shape.experts, shape.expert_width) in ((19, 512), (18, 96))
    for name in "gate", "up", "down":
        values = file.read(f"blk.0.ffn_{name}.weight")
        values = values.T if name == "down" else values
        found, padding = np.split(stored(model, store, name), [len(values)])
        assert np.array_equal(found, values)
        assert not padding.any()


def test_the_import_and_the_plan_know_the_stored_sizes(model, source) -> None:
    manifest, file = model.manifest, GgufFile(source)
    assert plan_import(file, Precision())[1].weights_bytes() == manifest.weights_bytes
    width, hidden = file.tensors["blk.0.ffn_up.weight"].shape
    shape = structs.replace(QWEN, hidden=hidden, expert_width=width)
    planned = shape.quantized_demand(manifest.experts[0][0].tensors["up.w"].format)
    demand = manifest.demand()
    assert (planned.experts, planned.expert_weights) == (demand.experts, demand.expert_weights)


@pytest.mark.parametrize("ranks", [3, 4])
def test_several_devices_give_the_bits_of_one(model, store, lead, ranks) -> None:
    manifest = model.manifest
    lots, experts = manifest.demand().lots(), manifest.shape.experts
    held = ([lot for lot in lots if lot.expert * ranks // experts == n] for n in range(ranks))
    assert np.array_equal(logits(lead(manifest, store, held).model), logits(model))


def test_onnx_runtime_computes_the_last_slice(model, store) -> None:
    shape = model.manifest.shape
    last = model.experts.held.weights[Lot(0, shape.experts - 1)][0]
    x = np.random.default_rng(0).standard_normal((5, shape.hidden), np.float32)
    session = CpuSession(store.blob_path(last.ref).read_bytes(), gated=True)
    exact = session.run(x, shape.hidden)
    found = some_experts(shape, [last])(x, np.ones((5, 1), np.float32))
    assert np.linalg.norm(found - exact) < 0.02 * np.linalg.norm(exact)


@pytest.mark.parametrize(("bits", "tolerance"), [(32, 1e-5), (8, 0.03)])
def test_padding_does_not_change_a_requantized_model(store, sources, bits, tolerance) -> None:
    whole = opened(store, sources["padded"], Precision(32, 32, slices=1))
    padded = opened(store, sources["padded"], Precision(bits, 32))
    assert padded.manifest.shape.experts * padded.manifest.shape.expert_width > PRIME_WIDTH
    exact = logits(whole)
    assert np.linalg.norm(logits(padded) - exact) < tolerance * np.linalg.norm(exact)


@pytest.mark.parametrize("name", TILE_FORMATS)
def test_zero_bytes_are_zero_weights_in_every_format(name: str) -> None:
    data = np.zeros(TILE_FORMATS[name].shape(16, 256), np.uint8)
    assert not tiles.dequantize(tiles.Tiled(data, name), np.arange(16)).any()
