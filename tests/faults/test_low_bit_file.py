"""Trained Granite in an IQ3 file answers on three daemons, one of which is killed.

GRANITE_IQ3 names the file, as `quantized` in lab/models/granite_files.py makes it for IQ3_S.
"""

import os
import subprocess
from pathlib import Path

import pytest

from coeld.store.capabilities import quantization
from coeld.store.store import Store
from lab.daemons import driver

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
QUESTION = "What is the capital of France? Describe that city in detail."


def answer(asked: driver.Device, victim: driver.Device | None = None) -> str:
    text = ""
    for number, chunk in enumerate(driver.stream(asked.socket, QUESTION, 80, model=asked.model)):
        text += "".join(each["delta"].get("content") or "" for each in chunk["choices"])
        if victim and number == 10:
            victim.kill()
    print(text)
    return text


@pytest.mark.skipif("GRANITE_IQ3" not in os.environ, reason="needs a file in GRANITE_IQ3")
def test_the_answer_is_the_same_through_a_kill(tmp_path: Path, monkeypatch) -> None:
    file, store = Path(os.environ["GRANITE_IQ3"]), Store(tmp_path / "store")
    monkeypatch.setenv("COELD_STORE", str(store.root))
    subprocess.run([driver.COELD, "model", "add", file, "--name", driver.GRANITE], check=True)
    manifest = store.manifest(driver.GRANITE)
    assert quantization(manifest).startswith("IQ3")
    assert sum(blob.bytes for blob in manifest.blobs()) <= 1.05 * file.stat().st_size
    devices = driver.divided_swarm(tmp_path, 3, threads=1)
    try:
        for device in devices:
            device.start()
        driver.drain(devices)
        driver.check_swarm(devices)
        victim = max(devices, key=driver.lots_served)
        asked = next(device for device in devices if device is not victim)
        whole, disturbed = answer(asked), answer(asked, victim)
    finally:
        driver.stop(devices)
    assert "Paris" in whole
    assert victim.process.returncode < 0
    assert disturbed == whole
