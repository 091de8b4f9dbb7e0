"""Trained Granite on three daemons with the engine settings of deploy/paper.toml."""

import tomllib

import pytest

from coeld.settings.config import parse
from lab.daemons import driver

SETTINGS = (driver.ROOT / "deploy/paper.toml").read_text()
LETTER = (driver.ROOT / "scripts/demo_letter.txt").read_text()


def test_the_settings_are_valid_and_open_the_port_of_the_usual_ones() -> None:
    assert parse(SETTINGS).api == parse((driver.ROOT / "deploy/agent.toml").read_text()).api


@pytest.mark.slow
@pytest.mark.swarm
@pytest.mark.model
def test_a_plain_request_is_pruned_and_computed_by_onnx_runtime(granite_store, tmp_path) -> None:
    engine = tomllib.loads(SETTINGS)["engine"]
    devices = driver.divided_swarm(tmp_path, 3, threads=1, backend=engine["backend"])
    try:
        for device in devices:
            device.set(engine=engine)
            device.start()
        driver.drain(devices)
        driver.check_swarm(devices)
        backends = {device.status()["engine"]["backend"]["name"] for device in devices}
        prompt = f"When and why is it closed?\n\n{LETTER}"
        chunks = [*driver.stream(devices[0].socket, prompt, 48, model=driver.GRANITE)]
    finally:
        driver.stop(devices)
    text = "".join(e["delta"].get("content") or "" for chunk in chunks for e in chunk["choices"])
    details = chunks[-1]["usage"]["x_coeld"]
    assert backends == {"onnxruntime"}
    assert "March" in text
    assert len(details["devices"]) > 1
    assert details["onnxruntime_rows"] > 0
    assert details["wire"]["pruned_pairs"] > 0
    assert details["wire"]["token_rows"] < details["wire"]["exact_token_rows"]
