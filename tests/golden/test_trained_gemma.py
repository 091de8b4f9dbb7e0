"""Trained Gemma 3, whose activations are far less even than those of any generated model.

GEMMA_GGUF names a GGUF file of Gemma 3 270M. Without it, these tests are skipped.
"""

import os
from pathlib import Path

import numpy as np
import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.several_models import coeld
from lab.engines.row_codecs import TEXT, measured, predictions, shared_out, undisturbed

FILE = os.environ.get("GEMMA_GGUF", "")
NAME = "gemma"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("gemma"),
    pytest.mark.skipif(not FILE, reason="GEMMA_GGUF names no file of Gemma 3 270M"),
]
Window = tuple[list[int], np.ndarray]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Store:
    store = Store(tmp_path_factory.mktemp("gemma"))
    coeld("model", "add", FILE, "--name", NAME, "--store", store.root)
    return store


@pytest.fixture(scope="module")
def window(store: Store) -> Window:
    """Returns some tokens, and one device's log probabilities after each."""
    return undisturbed(store, TEXT, 1, NAME)[0]


@pytest.mark.filterwarnings("ignore")
def test_it_predicts_like_transformers(window: Window) -> None:
    torch, transformers = map(pytest.importorskip, ("torch", "transformers"))
    tokens, found = window
    reference = transformers.AutoModelForCausalLM.from_pretrained(
        Path(FILE).parent, gguf_file=Path(FILE).name, dtype=torch.float32
    )
    with torch.no_grad():
        expected = reference(torch.tensor([tokens])).logits[0].log_softmax(-1).numpy()
    kl = (np.exp(expected) * (expected - found)).sum(-1).mean()
    top1 = (found.argmax(-1) == expected.argmax(-1)).mean()
    print(f"mean KL {kl:.5f}, top-1 agreement {top1:.3f}")
    assert kl < 0.01
    assert top1 > 0.93


@pytest.mark.parametrize(("way", "devices"), [("tensor", 2), ("pipeline", 2), ("pipeline", 4)])
def test_several_devices_are_exact_without_a_budget_and_keep_one(
    store: Store, window: Window, way: str, devices: int
) -> None:
    tokens, exact = window
    with shared_out(store, way, NAME, devices) as model:
        assert np.array_equal(predictions(model, tokens)[0], exact)
        found = measured(model, tokens, exact, budget=0.03)
    print(f"{way} of {devices}: {found}")
    assert 0 < found.kl < 1.5 * found.kl_estimate
    assert max(found.kl, found.kl_estimate) <= 0.03
    assert found.bits < 11


@pytest.mark.swarm
def test_a_killed_device_does_not_change_the_text(store, window, tmp_path, monkeypatch) -> None:
    def pieces(device: driver.Device):
        chunks = driver.stream(device.socket, window[0][:40], 60, model=NAME, ignore_eos=True)
        return (choice["text"] for chunk in chunks for choice in chunk["choices"])

    monkeypatch.setenv("COELD_STORE", str(store.root))
    key, ports = driver.new_key(), driver.free_ports(3)
    devices = [driver.Device(n, tmp_path / f"d{n}", NAME, key=key) for n in (1, 2, 3)]
    try:
        for device, port in zip(devices, ports, strict=True):
            device.configure(port, ports[0], driver.budget_mb(3, NAME), threads=1)
            device.start()
        driver.drain(devices)
        driver.check_swarm(devices)
        routes = devices[0].status()["node"]["routes"]
        victim = next(d for d in devices if d.status()["node"]["me"] in routes["primary"])
        asked = next(device for device in devices if device is not victim)
        wanted, text = "".join(pieces(asked)), ""
        for count, piece in enumerate(pieces(asked)):
            text += piece
            if count == 5:
                victim.kill()
        assert (text, victim.up) == (wanted, False)
    finally:
        driver.stop(devices)
