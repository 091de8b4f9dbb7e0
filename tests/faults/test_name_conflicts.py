"""Two real daemons meet that have different models under the same names."""

import json
from pathlib import Path

import pytest

from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons.agents import Daemon
from lab.daemons.several_models import coeld, swarm_of
from lab.models.tiny_encoders import write_encoder

pytestmark = [pytest.mark.slow, pytest.mark.swarm]


def complete(device: Daemon, model: str) -> str:
    asked = {"model": model, "prompt": "One two three", "temperature": 0, "max_tokens": 12}
    status, answer = device.request("POST", "/v1/completions", asked)
    assert status == 200, answer
    return answer["choices"][0]["text"]


def hashes(store: Store) -> dict[str, str]:
    shelves = store, Encoders(store)
    return {name: shelf.manifest(name).hash for shelf in shelves for name in shelf.names()}


@pytest.mark.parametrize("order", [1, -1])
def test_joining_changes_no_name_of_the_swarm_and_an_update_still_replaces_a_model(
    tmp_path: Path, tiny_gguf: Path, tiny_next_gguf: Path, capsys, order: int
) -> None:
    stores, encoder = [Store(tmp_path / "s0"), Store(tmp_path / "s1")], tmp_path / "bert"
    write_encoder(encoder)
    for store, source, bits in zip(
        stores[::order], (tiny_gguf, tiny_next_gguf), (8, 32), strict=True
    ):
        for name in ("tiny", "closed"):
            coeld("model", "add", source, "--name", name, "--store", store.root)
        coeld("model", "add", encoder, "--bits", bits, "--store", store.root)
    before = [hashes(store) for store in stores]
    kept = {name: f"{name}-{before[1][name][:8]}" for name in before[0]}
    with swarm_of(tmp_path, [s.root for s in stores], memory={"budget_mb": 100}) as devices:
        joined = capsys.readouterr().out
        devices[0].wait(lambda status: len(status["models"]) == 2 * len(kept))
        main(["doctor", "--config", str(devices[0].config)])
        for said in (joined, capsys.readouterr().out):
            assert all(f"is kept as {name}" in said for name in kept.values()), said
        for device in devices:
            device.wait(lambda s: {m["name"] for m in s["models"]} == {*kept, *kept.values()})
        served = before[0]["tiny"]
        for device, store in zip(devices, stores, strict=True):
            device.wait(lambda _, store=store: "tiny" in store.names())
            device.wait(lambda _, store=store: [m.hash for m in store.versions("tiny")] == [served])
        for store, had in zip(stores, before, strict=True):
            assert set(had.values()) <= set(hashes(store).values())
        texts = [{complete(d, name) for d in devices} for name in ("tiny", kept["tiny"])]
        assert (len(texts[0]), len(texts[1]), texts[0] != texts[1]) == (1, 1, True)

        capsys.readouterr()
        coeld("model", "list", "--json", "--config", devices[0].config)
        listed = json.loads(capsys.readouterr().out)["conflicts"]
        assert {row["name"]: row["kept_as"] for row in listed} == kept

        update = "model", "add", tiny_gguf, "--name", "tiny", "--bits", 4, "--update"
        coeld(*update, "--store", stores[0].root)
        for device, store in zip(devices, stores, strict=True):
            device.wait(lambda _, store=store: [m.version for m in store.versions("tiny")] == [2])
            assert f"tiny-{served[:8]}" not in store.names()


def test_both_models_stay_if_two_members_install_one_name(
    tmp_path: Path, tiny_gguf: Path, tiny_next_gguf: Path
) -> None:
    stores = [Store(tmp_path / "s0"), Store(tmp_path / "s1")]
    with swarm_of(tmp_path, [s.root for s in stores], memory={"budget_mb": 100}) as devices:
        devices[1].stop()
        for store, source in zip(stores, (tiny_gguf, tiny_next_gguf), strict=True):
            coeld("model", "add", source, "--name", "tiny", "--store", store.root)
        kept, served = sorted(hashes(store)["tiny"] for store in stores)
        devices[1].start()
        for device, store in zip(devices, stores, strict=True):
            device.wait(lambda s: {m["name"] for m in s["models"]} == {"tiny", f"tiny-{kept[:8]}"})
            device.wait(lambda _, store=store: [m.hash for m in store.versions("tiny")] == [served])
