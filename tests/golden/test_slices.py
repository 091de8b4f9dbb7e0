"""Routed experts in slices of their neurons: the same model, which devices share more evenly."""

import json

import numpy as np
import pytest

from coeld.errors import BadModelFile
from coeld.importing.encoders.encoder_import import open_local
from coeld.importing.families import blueprint
from coeld.importing.importer import Precision
from coeld.importing.quantize.importance import measure
from coeld.store.manifest import parse_manifest
from coeld.store.shape import expert_matrices, matrix_form
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.engines.span_devices import B
from lab.models.importing import import_file, quiet
from tests.harness.family_variants import write_resized
from tests.harness.logits import imported_logits, logits

TOKENS = np.arange(3, 27)[None]


@pytest.fixture(scope="module")
def wide(tmp_path_factory):
    """This uses the family whose experts have biases."""
    return write_resized(tmp_path_factory.mktemp("wide") / "m", "gpt_oss", intermediate_size=512)


@pytest.fixture(scope="module")
def sliced(wide):
    store = Store(wide.parent / "store")
    return import_file(store, wide, "tiny"), store


def test_slices_give_the_logits_of_whole_experts(wide, tmp_path) -> None:
    whole, *cut = (
        imported_logits(Store(tmp_path / str(n)), wide, TOKENS, Precision(32, 32, slices=n))
        for n in (1, 2, 4)
    )
    assert np.abs(cut - whole).max() < 1e-5 * np.abs(whole).max()


def test_two_devices_with_a_half_each_say_what_one_says(sliced, start, lead) -> None:
    manifest, lots = sliced[0], sliced[0].demand().lots()
    assert manifest.shape.slices == 2
    halves = ([lot for lot in lots if lot.expert // manifest.shape.routed == n] for n in (0, 1))
    asked, alone = lead(*sliced, halves, (1, 1)), start(*sliced, B)
    assert np.array_equal(logits(asked.model), logits(alone.model))


def test_each_slice_is_measured_and_has_a_width_of_its_own(wide, tmp_path) -> None:
    plan = blueprint(open_local(wide))
    shape, statistics = plan.shape, measure(plan, TOKENS[0].tolist(), "text", quiet)
    assert all(row[: shape.routed] == row[shape.routed :] for row in statistics.popularity)
    row = (8, 4, *[2] * (shape.experts - 2))
    precision = Precision((row,) * shape.layers, statistics=statistics)
    stored = import_file(Store(tmp_path), wide, "tiny", precision=precision).experts[0]
    assert tuple(matrix_form(ref, *expert_matrices(shape)[0]).bits for ref in stored) == row


def test_all_share_one_table_of_tensors(sliced) -> None:
    read = parse_manifest(sliced[0].to_json())
    assert (read, read.hash) == (sliced[0], sliced[0].hash)
    assert len(read.kinds_of_experts()) == 1


def test_a_manifest_whose_slices_make_no_whole_experts_is_refused(sliced) -> None:
    value = json.loads(sliced[0].to_json())
    value["shape"]["slices"] = 7
    with pytest.raises(BadModelFile, match="slices: contradicts"):
        parse_manifest(json.dumps(value))


def test_the_command_names_what_is_possible_and_keeps_experts_whole(wide, tmp_path, capsys) -> None:
    add = ["model", "add", str(wide), "--store", str(tmp_path), "--slices"]
    assert main([*add, "3"]) == 1
    assert "Take one of 1, 2, 4" in capsys.readouterr().err
    assert main([*add, "1"]) == 0
    assert '"slices"' not in Store(tmp_path).manifest("m").to_json(), "older versions read it"
