"""The child process that installs a model reports its progress."""

import asyncio
from pathlib import Path
from typing import Any

from coeld.agent.catalogue.installer import run_job
from lab.models.tiny_vision import write_seeing


def test_progress_never_goes_back_when_a_model_has_a_vision_encoder(tmp_path: Path) -> None:
    source = write_seeing(tmp_path / "seeing", "idefics3")
    order = {"op": "install", "name": "seeing", "source": str(source), "trusted": True}
    order["first_contact_s"] = 0
    places = {"store": str(tmp_path / "store"), "socket": str(tmp_path / "none.sock")}
    events: list[dict[str, Any]] = []
    asyncio.run(run_job(order | places, events.append))
    events = [one for one in events if one["ev"] != "notice"]
    assert len({(one["stage"], one["total"]) for one in events}) == 1
    shares = [one["completed"] / one["total"] for one in events]
    assert (shares, shares[-1]) == (sorted(shares), 1)
