"""Two real daemons measure a model's pruning schedules once, share them and keep them."""

import re

import pytest

from coeld.store.store import Store
from lab.daemons.agents import serving
from lab.daemons.several_models import coeld, swarm_of
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import write_folder

pytestmark = pytest.mark.swarm
PROMPT = [*range(10, 210)]


def usage(device, prompt: list[int] = PROMPT, **fields) -> dict:
    body = {"prompt": prompt, "max_tokens": 1, "x_coeld": fields}
    status, answer = device.request("POST", "/v1/completions", body)
    assert status == 200, answer
    cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"]
    return answer["usage"]["x_coeld"] | {"cached": cached}


@pytest.mark.slow
def test_one_device_measures_and_the_other_still_prunes_after_a_restart(tmp_path, capsys) -> None:
    folder = write_folder(tmp_path / "m", "olmoe", max_position_embeddings=4096)
    manifest = import_file(store := Store(tmp_path / "s"), folder, "m")
    with swarm_of(tmp_path, [store.root] * 2, memory={"budget_mb": 100}) as (first, second):
        first.wait(serving)
        assert "pruning" not in usage(first)
        before = usage(first, kl_budget=0.2)["pruning"]
        assert (before["pruned"], "being measured" in before["reason"]) == (False, True)

        status = second.wait(lambda status: status["node"]["pruning"]["schedules"])
        experts = status["node"]["pruning"]["schedules"][-1]["experts"]
        assert status["node"]["model"]["hash"] == manifest.hash
        second.wait(lambda _status: [*(second.folder / "state/pruning").glob("*.json")])
        first.stop(), second.stop()

        second.start().wait(serving)
        found = usage(second, kl_budget=0.2)
        assert found["pruning"] == {
            "pruned": True,
            "reason": None,
            "tokens": 164,
            "experts": experts,
            "pages": 0,
            "skipped_pages": 0,
        }
        assert 164 * 6 >= found["wire"]["pruned_pairs"] >= found["wire"]["fused_rows"] > 0
        assert usage(second, PROMPT + [7] * 10, kl_budget=0.2)["cached"] == len(PROMPT)
        assert usage(second)["cached"] == 0
        asked = "ask", "--raw", "x" * 99, "--kl-budget", 0.2, "--max-tokens", 1, "--stats"
        coeld(*asked, "--socket", second.socket)
        assert re.search(r"tokens saved \d+% of the prompt's expert work", capsys.readouterr().err)

        assert usage(second, PROMPT * 11, kl_budget=0.2)["pruning"]["pages"] == 0
        second.wait(lambda status: status["node"]["pruning"]["schedules"][-1]["page_percent"])
        coeld(*asked[:2], "some more words " * 150, *asked[3:], "--socket", second.socket)
        assert re.search(r"\d+%\s+of\s+the\s+reads\s+of\s+KV", capsys.readouterr().err)
