"""Every family computed by two devices in step: the logits of one device, to the bit."""

import numpy as np
import pytest

from lab.engines.span_devices import B
from lab.models.tiny_checkpoints import FAMILIES
from tests.harness.logits import logits


@pytest.mark.parametrize("name", sorted(FAMILIES))
def test_a_group_says_what_one_device_says(stores, start, lead, name: str) -> None:
    manifest = (store := stores(name)).manifest("tiny")
    lots = manifest.demand().lots()
    held = ([lot for lot in lots if lot.expert % step] + lots[::step] for step in (2, 3))
    asked, alone = lead(manifest, store, held, (2, 1)), start(manifest, store, B)
    assert asked.answer() == alone.answer()
    assert np.array_equal(logits(asked.model), logits(alone.model))
    assert asked.calls()[B]
