"""The verdict of the soak and of the random faults, with a real daemon that is made to fail."""

import pytest

from lab.daemons import driver
from lab.daemons.referee import PROMPTS, Referee

pytestmark = pytest.mark.swarm


def test_a_refusal_passes_during_a_fault_but_not_after_the_healing(tiny_store, tmp_path) -> None:
    with driver.configured(tmp_path, [100], tiny_store, model="tiny") as (device,):
        driver.start([device])
        referee = Referee(device)
        referee.ask_healed([device])
        device.kill()
        device.use_own_store()  # which lacks the model
        device.start().wait()
        assert not referee.ask(device, PROMPTS[0])
        assert (referee.counts, referee.broken) == ({"right": 1, "refused": 1}, [])
        referee.ask_healed([device])
    referee.ask(device, PROMPTS[0])
    verdicts = [promise.partition(" at ")[0] for promise in referee.broken]
    assert verdicts == ["NOT RIGHT AFTER HEALING", "REFUSED WITHOUT A REASON"]
