"""Real daemons: a draft head spreads from one member without a restart, and outlasts a kill."""

import pytest
from msgspec.structs import replace

from coeld.host.daemon_client import get_status
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.ui.render.overview import overview
from lab.daemons import driver
from lab.models.draft_heads import write_predictable
from lab.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
SAMPLING = {"temperature": 0, "ignore_eos": True}
BUDGET_MB = 5
"""Two devices hold the model and its head, and one does not."""


def answer(device: driver.Device) -> tuple[str, dict]:
    """The text and the figures of its decode. The text is too random for prompt lookup."""
    chunks = [*driver.stream(device.socket, "Go on. " * 30, 60, model="m", **SAMPLING)]
    text = "".join(each["delta"].get("content") or "" for c in chunks for each in c["choices"])
    return text, chunks[-1]["usage"]["x_coeld"]["decode_split"]


def test_a_head_that_one_member_adds_is_shared_by_all(tmp_path, capsys) -> None:
    store = Store(tmp_path / "store")
    folder = write_predictable(tmp_path / "m", "qwen3_5_moe", mismatch_gain=0, experts=64)
    add = ["model", "add", str(folder), "--store", str(store.root)]
    assert main(add) == 0
    store.save(replace(store.manifest("m"), draft_head=None))
    roots = store.root, tmp_path / "second", tmp_path / "third"
    with driver.configured(tmp_path, [BUDGET_MB] * 3, model="m") as devices:
        for device, root in zip(devices, roots, strict=True):
            device.set(device={"store_dir": root}, swarm={"spans": False})
        first, second, third = devices
        driver.start(devices)
        expected, split = answer(second)
        assert not split["drafted_tokens"]

        def drafts() -> bool:
            text, split = answer(second)
            assert text == expected
            return split["accepted_tokens"] > 10

        assert main([*add, "--draft-head"]) == 0
        until(drafts)
        assert answer(second)[1]["sent_bytes"], "one device has answered alone"
        blobs = store.manifest("m").blobs()
        until(lambda: all(Store(root).has(ref) for root in roots for ref in blobs))
        at_second, report = ["--config", str(second.config)], tmp_path / "report.md"

        def bench() -> str:
            assert main(["bench", "--swarm", *at_second]) == 0
            return " ".join(capsys.readouterr().out.split())

        def doctor() -> str:
            main(["doctor", "--report", str(report), *at_second])
            return " ".join(report.read_text().split())

        # Each describes one answer, which has no drafts while the engine measures no gain in them.
        until(lambda: drafts() and "drafts were right" in overview(get_status(third.socket), 0))
        until(lambda: "In the swarm, drafts were right" in bench())
        until(lambda: drafts() and "drafts were right" in doctor())
        (stage,) = get_status(second.socket).node.routes.stages
        next(d for d in (first, third) if get_status(d.socket).node.me in stage.devices).kill()
        until(drafts)
