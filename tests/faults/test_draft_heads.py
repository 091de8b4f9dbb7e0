"""Real daemons: a draft head spreads from one member without a restart, and outlasts a kill."""

import time

import pytest
from msgspec.structs import replace

from coeld.host.daemon_client import get_status
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.ui.render.overview import overview
from lab.daemons import driver
from lab.engines.span_devices import becomes
from lab.models.draft_heads import write_predictable

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
SAMPLING = {"temperature": 0, "ignore_eos": True}
BUDGET_MB = 5
"""Two devices hold the model and its head, and one does not."""


def answer(device: driver.Device) -> tuple[str, dict]:
    """The text and the figures of its decode. The text is too random for prompt lookup."""
    chunks = [*driver.stream(device.socket, "Go on. " * 30, 60, model="m", **SAMPLING)]
    text = "".join(each["delta"].get("content") or "" for c in chunks for each in c["choices"])
    return text, chunks[-1]["usage"]["x_coeld"]["decode_split"]


def test_a_head_that_one_member_adds_is_shared_by_all(tmp_path, monkeypatch, capsys) -> None:
    store = Store(tmp_path / "store")
    folder = write_predictable(tmp_path / "m", "qwen3_5_moe", mismatch_gain=0, experts=64)
    add = ["model", "add", str(folder), "--store", str(store.root)]
    assert main(add) == 0
    store.save(replace(store.manifest("m"), draft_head=None))
    monkeypatch.setattr(driver, "ORGANISE_S_MAX", 120.0)
    roots, ports = (store.root, tmp_path / "second", tmp_path / "third"), driver.free_ports(3)
    devices = [driver.Device(n, tmp_path / f"d{n}", model="m") for n in (1, 2, 3)]
    try:
        for device, port, root in zip(devices, ports, roots, strict=True):
            monkeypatch.setenv("COELD_STORE", str(root))
            device.configure(port, ports[0], BUDGET_MB, threads=1)
            device.set(swarm={"spans": False})
        first, second, third = devices
        for device in devices:
            device.start()
        driver.wait_settled(devices, 3, time.monotonic())
        expected, split = answer(second)
        assert not split["drafted_tokens"]

        def drafts() -> bool:
            text, split = answer(second)
            assert text == expected
            return split["accepted_tokens"] > 10

        assert main([*add, "--draft-head"]) == 0
        assert becomes(drafts)
        assert answer(second)[1]["sent_bytes"], "one device has answered alone"
        blobs = store.manifest("m").blobs()
        assert becomes(lambda: all(Store(root).has(ref) for root in roots for ref in blobs))
        assert becomes(lambda: "drafts were right" in overview(get_status(third.socket), 0))
        at_second, report = ["--config", str(second.config)], tmp_path / "report.md"
        assert main(["bench", "--swarm", *at_second]) == 0
        assert "In the swarm, drafts were right" in " ".join(capsys.readouterr().out.split())
        main(["doctor", "--report", str(report), *at_second])
        assert "drafts were right" in " ".join(report.read_text().split())
        (stage,) = get_status(second.socket).node.routes.stages
        next(d for d in (first, third) if get_status(d.socket).node.me in stage.devices).kill()
        assert becomes(drafts)
    finally:
        driver.stop(devices)
