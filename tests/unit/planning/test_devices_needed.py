"""The number of devices that a model needs, against the plan for that many."""

import json

import pytest

from coeld.planning.fit import devices_needed
from coeld.planning.fleet import read_fleet
from coeld.planning.shape import parse_shape
from coeld.planning.toml_file import shipped
from coeld.ui.cli import main


def test_the_model_fits_so_many_devices_and_not_one_less(tmp_path, capsys) -> None:
    def planned(count: int, *options: str) -> tuple[int, str]:
        words = ["--model", "OLMoE-1B-7B", "--quant", "Q4_0", "--budget-mb", "1500", *options]
        status = main(["plan", *words, "--devices", f"{count}xn100", "--store", str(tmp_path)])
        return status, capsys.readouterr().out

    needed = json.loads(planned(1, "--json")[1])["devices_needed"]
    (enough, silent), (short, advice) = planned(needed), planned(needed - 1)
    assert (enough, short) == (0, 3)
    assert f"{needed} devices like n100-1 would hold" in advice
    assert "would hold" not in silent


@pytest.mark.parametrize(("context_tokens", "expected"), [(2048, 3), (1 << 30, None)])
def test_the_kv_cache_counts(context_tokens: int, expected: int | None) -> None:
    demand = parse_shape(shipped("shapes")["Qwen3-30B-A3B"], "shape").quantized_demand("Q4_0")
    assert devices_needed(demand, read_fleet("raspberry-pi-5")[0], context_tokens) == expected
