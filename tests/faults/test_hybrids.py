"""Real daemons with the families whose layers differ: one is killed in mid-answer."""

import math

import pytest

from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.daemons import driver
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid
from tests.harness.answers import SAMPLED_TOKENS, largest, sampled_answer

pytestmark = [pytest.mark.slow, pytest.mark.swarm]


@pytest.mark.parametrize(
    "name",
    [
        "qwen3_5_moe",
        "qwen3_next",
        "lfm2_moe",
        "gemma4",
        "minicpm5_moe",
        "qwen4_moe",
        "gemma3",
        "gemma4_unified",
        "gemma4_edge",
    ],
)
def test_a_killed_device_does_not_change_the_text(tmp_path, name) -> None:
    import_file(
        store := Store(tmp_path / "store"),
        write_hybrid(tmp_path / name, name),
        name,
        precision=Precision(32),
    )
    budget_mb = math.ceil(0.6 * store.manifest(name).weights_bytes / 1e6)
    with driver.configured(tmp_path, [budget_mb] * 3, store, model=name, offload=False) as devices:
        driver.start(devices)
        victim = largest(devices)
        asker = next(device for device in devices if device is not victim)
        undisturbed = sampled_answer(asker)
        assert len(undisturbed) > SAMPLED_TOKENS / 2
        assert sampled_answer(asker, victim.kill) == undisturbed
