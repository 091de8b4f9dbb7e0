"""Experts in stripes: the same model in as many lots, of which any range is an even share."""

import json
from functools import cache
from unittest.mock import patch

import numpy as np
import onnxruntime as ort
import pytest

from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.engine.worker.kernels import run_reference
from coeld.errors import BadModelFile
from coeld.importing.encoders.encoder_import import open_local
from coeld.importing.families import blueprint
from coeld.importing.importer import Precision, installed_bytes
from coeld.importing.quantize.importance import measure
from coeld.planning.shape import ShapeFile
from coeld.store import slices
from coeld.store.manifest import parse_manifest
from coeld.store.shape import expert_matrices, matrix_form
from coeld.store.store import Store
from lab.models.importing import import_file, quiet
from lab.models.quantized import write_granite
from lab.sizes import sized
from tests.harness.experts import summed
from tests.harness.family_variants import write_resized
from tests.harness.open_models import on_backend

TOKENS = range(3, 27)
STRIPES = {"Q4_0": 4, "Q8_0": 4, "Q4_K": 3}


@pytest.fixture(scope="module", autouse=True)
def too_many_experts():
    with patch.object(slices, "LOTS_MAX", 1):
        yield


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """GGUF files with six experts, and a checkpoint whose experts have biases."""
    root = tmp_path_factory.mktemp("sources")
    found = {
        kind: write_granite(root / f"{kind}.gguf", [kind], experts=6, width=768, bfloat16=True)
        for kind in STRIPES
    }
    return found | {"biased": write_resized(root / "biased", "gpt_oss", intermediate_size=768)}


@pytest.fixture(scope="module")
def striped(tmp_path_factory, sources):
    """Returns the manifest and the store of a source that is imported without options."""

    @cache
    def imported(source: str):
        store = Store(tmp_path_factory.mktemp("striped"))
        return import_file(store, sources[source], "m"), store

    return imported


def opened(tmp_path, source, name="tiny", requantized=(), **precision) -> OpenModel:
    store = Store(tmp_path)
    model = OpenModel(import_file(store, source, name, precision=Precision(**precision)), store)
    model.hold_everything(requantized)
    return model


def logits(model: OpenModel) -> np.ndarray:
    return logits_of(model, TOKENS, range(len(TOKENS)))


@pytest.mark.parametrize("stripes", [2, 3, 4, 6, 8])
def test_every_expert_has_its_bias_in_exactly_one_lot(stripes) -> None:
    for experts in range(stripes, 130):
        places = (j * stripes + slices.biased_stripe(j, experts, stripes) for j in range(experts))
        assert sorted(place % experts for place in places) == [*range(experts)]


def test_stripes_give_the_logits_of_whole_experts(sources, tmp_path) -> None:
    whole, striped = (
        opened(tmp_path, sources["biased"], f"m{n or 0}", bits=32, trunk_bits=32, slices=n)
        for n in (1, None)
    )
    assert (whole.manifest.format, whole.manifest.shape.stripes) == (2, 1)
    assert striped.manifest.shape.stripes > 1
    assert striped.manifest.demand().lots() == whole.manifest.demand().lots()
    assert np.abs(logits(striped) - logits(whole)).max() < 1e-5 * np.abs(logits(whole)).max()


@pytest.mark.parametrize(
    ("source", "count", "bits", "requantized"),
    [
        ("Q4_K", 3, None, ()),
        ("Q4_0", 2, None, ()),
        ("Q8_0", 2, None, (0, 1)),
        *(("Q8_0", 3, bits, ()) for bits in (8, 4, 3, 2)),
        ("Q8_0", 3, 8, (0, 1)),
    ],
)
def test_stripes_and_a_bfloat16_router_give_the_bits_of_as_many_slices(
    sources, tmp_path, source, count, bits, requantized
) -> None:
    with patch.object(slices, "STRIPE_NEURONS_MIN", 768 // count):
        sliced, striped = (
            opened(tmp_path, sources[source], f"m{n or 0}", requantized, bits=bits, slices=n)
            for n in (count, None)
        )
    assert (sliced.manifest.shape.slices, striped.manifest.shape.stripes) == (count, count)
    routers = (each.manifest.trunk[0].tensors["router.w"].dtype for each in (sliced, striped))
    assert [*routers] == ["float32", "bfloat16"]
    assert np.array_equal(logits(sliced), logits(striped))


@pytest.mark.parametrize("source", [*STRIPES, "biased"])
def test_a_lot_is_an_expert_that_onnx_runtime_computes_alike(striped, source) -> None:
    manifest, store = striped(source)
    model = on_backend(manifest, store, "native")
    assert manifest.shape.stripes == STRIPES.get(source, 3)
    for probe in model.experts.probes().values():
        assert max(probe().error(run_reference), probe().error(None)) < 0.03
    x = np.random.default_rng(0).normal(size=(3, manifest.shape.hidden)).astype("f4")
    session = ort.InferenceSession(store.blob_path(manifest.experts[1][2]), _shared_threads())
    (expected,) = session.run(None, {"x": x, "gate": np.ones((3, 1), "f4")})
    assert np.std(summed(model.experts, 1, [2], x) - expected) < 0.03 * np.std(expected)
    ort.InferenceSession(store.blob_path(manifest.trunk[0]), _shared_threads())


def _shared_threads() -> ort.SessionOptions:
    options = ort.SessionOptions()
    options.use_per_session_threads = False
    return options


@pytest.mark.parametrize("source", ["Q4_0", "Q4_K", "biased"])
@pytest.mark.parametrize("seed", range(sized(1, 2)))
def test_any_placement_with_replicas_gives_the_bits_of_one_device(striped, lead, source, seed):
    alone, rng = on_backend(*striped(source), "native"), np.random.default_rng(seed)
    holders = {lot: rng.integers(1, 8) for lot in alone.manifest.demand().lots()}
    held = ([lot for lot, bits in holders.items() if bits >> at & 1] for at in range(3))
    asked = lead(*striped(source), held, (3, 2, 1))
    assert np.array_equal(logits(asked.model), logits(alone)), f"seed {seed}"


def test_each_lot_is_measured_and_has_a_width_of_its_own(sources, tmp_path) -> None:
    plan = blueprint(open_local(sources["biased"]))
    shape, statistics = plan.shape, measure(plan, [*TOKENS], "text", quiet)
    assert sum(statistics.popularity[0]) == pytest.approx(shape.top_k, rel=1e-3)
    row = (8, 4, *[32] * (shape.experts - 2))
    table = (row,) * shape.layers
    mixed = opened(tmp_path, sources["biased"], bits=table, trunk_bits=32, statistics=statistics)
    forms = (matrix_form(ref, *expert_matrices(shape)[0]) for ref in mixed.manifest.experts[0])
    assert tuple(form.bits for form in forms) == row
    exact = logits(opened(tmp_path, sources["biased"], "exact", bits=32, trunk_bits=32, slices=1))
    assert np.median(np.abs(logits(mixed) - exact)) < 0.05 * np.std(exact)


def test_a_router_that_bfloat16_would_round_stays_float32(tmp_path) -> None:
    source = write_granite(tmp_path / "m.gguf", ["Q4_0"])
    manifest = import_file(Store(tmp_path), source, "m")
    assert (manifest.shape.stripes, manifest.trunk[0].tensors["router.w"].dtype) == (2, "float32")


@pytest.mark.parametrize("kind", STRIPES)
def test_a_plan_of_the_file_type_has_the_sizes_of_the_import(sources, striped, kind) -> None:
    manifest, _store = striped(kind)
    shape = ShapeFile("m", 2, 256, 8, 2, 64, 768, 275, experts=6, top_k=2, shared_width=512)
    planned, stored = shape.quantized_demand(kind), manifest.demand()
    for name in "expert_bytes", "trunk_bytes", "attention_bytes", "shards", "stripes":
        assert getattr(planned, name) == getattr(stored, name), name
    assert installed_bytes(open_local(sources[kind]), Precision()) > manifest.weights_bytes


@pytest.mark.parametrize(
    ("stripes", "said"), [(7, "stripes: contradicts"), (5, "cut the blocks"), (1, "router")]
)
def test_a_manifest_whose_stripes_cannot_be_is_refused(striped, stripes, said) -> None:
    text = json.loads(striped("Q4_0")[0].to_json())
    text["shape"]["stripes"] = stripes
    with pytest.raises(BadModelFile, match=said):
        parse_manifest(json.dumps(text))
