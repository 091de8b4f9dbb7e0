"""Every family computed by two devices in step: the logits of one device, to the bit."""

import numpy as np
import pytest

from coeld.engine.serving.bench.measure import logits_of
from coeld.store.store import Store
from lab.engines.span_devices import A, B, Device, gathered
from lab.models.importing import import_file
from lab.models.tiny_checkpoints import FAMILIES, write_folder


@pytest.mark.parametrize("name", sorted(FAMILIES))
def test_a_group_says_what_one_device_says(tmp_path, name: str) -> None:
    write_folder(tmp_path / name, name)
    store = Store(tmp_path / "store")
    manifest = import_file(store, tmp_path / name, "tiny")
    lots = manifest.demand().lots()
    held = [lot for lot in lots if lot.expert % 2], [lot for lot in lots if lot.expert % 3]
    devices = [Device(manifest, store, A, lots=held[0] + lots[::2])]
    devices.append(Device(manifest, store, B, lots=held[1] + lots[::3]))
    alone = Device(manifest, store, B, lots=lots)
    try:
        gathered(devices, (2, 1))
        assert devices[0].answer() == alone.answer()
        both = (logits_of(each.model, range(3, 43), range(40)) for each in (devices[0], alone))
        assert np.array_equal(*both)
        assert devices[0].calls()[B]
    finally:
        for each in (*devices, alone):
            each.close()
