"""Real daemons with the families whose layers differ: one is killed in mid-answer."""

import math

import pytest

from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.daemons import driver
from lab.models.importing import import_file
from lab.models.tiny_hybrids import write_hybrid
from lab.sizes import sized
from tests.harness.answers import SAMPLED_TOKENS, largest, sampled_answer

pytestmark = [pytest.mark.slow, pytest.mark.swarm]


FURTHER = "qwen3_5_moe", "qwen3_next", "gemma4", "minicpm5_moe", "gemma3", "gemma4_unified"


@pytest.mark.parametrize("name", ["lfm2_moe", "qwen4_moe", "gemma4_edge", *sized((), FURTHER)])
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
