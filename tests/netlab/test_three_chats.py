"""Three daemons on Wi-Fi hold Granite. Three chats to one address spread, and one device dies."""

from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.lab_swarm import swarm_in_lab
from lab.network import Machine, missing
from tests.harness.trio import SAMPLED, Trio, three_chats_outlive_a_device

pytestmark = [pytest.mark.slow, pytest.mark.timing, pytest.mark.swarm]


@pytest.mark.full
def test_all_three_texts_are_what_a_lone_device_writes(
    granite_store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No output is held back: the daemons run without the hook, and with default settings."""
    if reason := missing():
        pytest.skip(reason)
    monkeypatch.setenv("COELD_STORE", str(granite_store.root))
    options = {"machines": [Machine()] * 3, "dilation": 2, "key": driver.new_key()}
    with swarm_in_lab(tmp_path, [2000] * 3, "wifi", driver.GRANITE, **options) as devices:
        trio = Trio(devices, tmp_path)
        trio.start()
        three_chats_outlive_a_device(trio, tokens=120, ignore_eos=True, **SAMPLED)
