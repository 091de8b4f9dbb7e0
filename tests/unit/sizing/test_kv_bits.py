"""`engine.kv_cache_bits = "auto"`, from a model's family to the engine, the plan and doctor."""

import json
from contextlib import closing

import pytest

from coeld.diagnosis.host_checks import suggest_kv_bits
from coeld.engine.model.kv_cache.page_format import kv_bytes
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.families import FAMILIES
from coeld.sizing.context import PAGE_TOKENS
from coeld.sizing.kv_bits import MEASURED, REPORTED, bytes_in, family_kv_bits
from coeld.store.shape import Attention
from coeld.ui.cli import main
from tests.harness.shapes import PLAN_QWEN, shape


def test_only_listed_families_get_8_bits() -> None:
    assert {*MEASURED, *REPORTED} <= {family.name for family in FAMILIES}
    assert family_kv_bits("unknown") == 16
    names = "Qwen3.6-35B-A3B", "Granite-4.0-350M", "Gemma-4-26B-A4B", "gpt-oss-20b"
    assert [shape(name).demand(8).kv_bits for name in names] == [8, 16, 16, 16]
    assert shape(names[0]).demand(32, 32).kv_bits == 16


@pytest.mark.parametrize(("setting", "bits"), [("auto", 8), (8, 8), (16, 16)])
def test_the_engine_follows_the_setting(tiny, tiny_store, setting, bits: int) -> None:
    with closing(OpenModel(tiny, tiny_store, kv_bits=setting)) as model:
        assert model.scheduler.kv_bits == bits


@pytest.mark.parametrize("dim", [16, 80, 256])
def test_sizes_are_those_of_a_page(dim: int) -> None:
    mixer = Attention(6, 3, dim, 0)
    assert bytes_in(8, kv_bytes(mixer, 16, 1), dim) == kv_bytes(mixer, 8, 1)


def test_four_pis_protect_the_whole_context_of_qwen3_30b(capsys) -> None:
    assert main([*PLAN_QWEN, "--quant", "Q4_K_M", "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert plan["kv_cache_bits"] == 8
    assert (plan["protected_tokens"], plan["request_tokens"]) == (78_208, 40_960)
    assert [loss["recomputed_tokens"] for loss in plan["losses"]] == [PAGE_TOKENS] * 3


def test_doctor_points_to_auto_without_failing() -> None:
    (slow,), (risky,) = suggest_kv_bits(16, 8), suggest_kv_bits(8, 16)
    assert "faster" in slow.found
    assert "worse" in risky.found
    assert all('= "auto"' in check.found and not check.advice for check in (slow, risky))
    assert not [*suggest_kv_bits(16, 16)]
