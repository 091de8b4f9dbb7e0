"""The guide's table of models says what `coeld plan` says."""

import json
import re
from pathlib import Path

import pytest

from coeld.ui.cli import main

GUIDE = (Path(__file__).parents[3] / "docs/getting-started.md").read_text()
SECTION = GUIDE.partition("## Choose a model")[2].partition("\n#")[0]
ROWS = [line.split(" | ") for line in re.findall(r"(?m)^\| (\d.*) \|$", SECTION)]
PROFILES = {"4 GB": "raspberry-pi-5-4gb", "8 GB": "raspberry-pi-5", "16 GB": "raspberry-pi-5-16gb"}


def test_it_has_a_model_for_one_two_and_four_boards() -> None:
    assert {row[0] for row in ROWS} >= {"1 × 4 GB", "1 × 8 GB", "1 × 16 GB", "2 × 8 GB", "4 × 8 GB"}


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row[0]} {row[1]}".replace("×", "x"))
def test_the_model_fits_with_the_planned_speeds(tmp_path: Path, capsys, row: list[str]) -> None:
    boards, model, decode, wait, _notes = row
    count, memory = boards.split(" × ")
    words = "--model", model.strip("`"), "--devices", f"{count}x{PROFILES[memory]}"
    assert main(["plan", *words, "--store", str(tmp_path), "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)
    assert (plan["fits"], plan["long_prompt_tokens"]) == (True, 8000)
    assert (decode, wait) == (
        f"{plan['tokens_per_s']:.1f}",
        f"{plan['long_prompt_us'] / 1e6:.0f} s",
    )
