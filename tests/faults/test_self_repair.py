"""Real daemons in an encrypted swarm repair their damaged files, and give unchanged answers."""

import contextlib
import os
import shutil
import subprocess
from random import Random

import pytest

from coeld import state_files
from coeld.store.damage import needs_repair
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.swarm.models.conflicts import kept_name
from lab.daemons.agents import DAEMON
from lab.daemons.several_models import coeld, streaming, swarm_of
from lab.models.tiny_encoders import write_encoder
from lab.sizes import sized
from tests.conftest import GRANITE
from tests.harness.damage import KINDS, damage, files_in, flip_a_number, without_checksum

pytestmark = pytest.mark.swarm
slow = pytest.mark.slow
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]


@contextlib.contextmanager
def swarm(folder, source, count=2, name="tiny", budget_mb=100):
    """Yields ready devices, and their stores, which each have the whole model."""
    manifest, stores = source.manifest(name), [Store(folder / f"s{n}") for n in range(count)]
    for store in stores:
        store.create()
        for ref in manifest.blobs():
            try:
                os.link(source.blob_path(ref), store.blob_path(ref))
            except OSError:
                shutil.copy2(source.blob_path(ref), store.blob_path(ref))
        store.save(manifest)
    with swarm_of(folder, [s.root for s in stores], memory={"budget_mb": budget_mb}) as devices:
        all_ready(devices)
        yield devices, stores


def verdict(device, words):
    return device.wait(lambda s: words in "{state}: {summary} {advice}".format(**s["verdict"]))


def all_ready(devices):
    for device in devices:
        verdict(device, f"can answer on a swarm of {len(devices)} devices")


def post(device, path, body):
    status, answer = device.request("POST", path, body)
    assert status == 200, answer
    return answer


def delete(device, name):
    with streaming(device, "/api/delete", {"model": name}, "DELETE") as response:
        assert response.status == 200


def answers(device, name="tiny"):
    """Returns the texts of all four protocols."""
    common = {"model": name, "temperature": 0}
    chat = common | {"messages": QUESTION, "max_tokens": 16}
    responses = common | {"input": QUESTION, "max_output_tokens": 16}
    options = {"temperature": 0, "num_predict": 16}
    ollama = {"model": name, "messages": QUESTION, "stream": False, "options": options}
    return [
        post(device, "/v1/chat/completions", chat)["choices"][0]["message"]["content"],
        post(device, "/v1/responses", responses)["output"][0]["content"][0]["text"],
        post(device, "/v1/messages", chat)["content"][0]["text"],
        post(device, "/api/chat", ollama)["message"]["content"],
    ]


def restart_with_flipped_bit(devices, stores, name, card):
    path = stores[-1].manifest_path(name)
    intact, model = path.read_bytes(), stores[-1].manifest(name).hash
    devices[-1].kill()
    if card == "no spare copy":
        state_files.spare_of(path).unlink()
    if card == "lost file":
        path.unlink()
    else:
        flip_a_number(path)
    devices[-1].start().wait(lambda _: path.exists() and path.read_bytes() == intact)
    devices[-1].wait(lambda s: (s["node"]["model"] or {}).get("hash") == model)
    all_ready(devices)
    for store in stores:
        assert [manifest.hash for manifest in store.models()] == [model]


CARDS = "no spare copy", "lost file", "spare copy"
TINY, TRAINED = ("tiny_store", "tiny", 100), ("granite_store", GRANITE, 800)


@pytest.mark.parametrize(
    ("source", "name", "budget_mb", "cards"),
    [(*TINY, CARDS[:1]), pytest.param(*sized(TINY, TRAINED), CARDS, marks=slow)],
    ids=["one card", "all cards"],
)
def test_a_flipped_bit_in_a_manifest_changes_no_answer(
    request, tmp_path, source, name, budget_mb, cards
):
    with swarm(tmp_path, request.getfixturevalue(source), 3, name, budget_mb) as (devices, stores):
        (undisturbed,) = set(answers(devices[0], name))
        assert "Paris" in undisturbed if name == GRANITE else undisturbed
        for card in cards:
            restart_with_flipped_bit(devices, stores, name, card)
            for device in devices[0], devices[-1]:
                assert answers(device, name) == [undisturbed] * 4, card


@slow
def test_two_manifests_that_differ_and_have_no_checksum_are_both_kept(tmp_path, tiny_store):
    with swarm(tmp_path, tiny_store) as (devices, stores):
        devices[1].kill()
        without_checksum(path := stores[1].manifest_path("tiny"))
        flip_a_number(path, higher=False)
        kept = kept_name("tiny", stores[1].manifest("tiny").hash)
        devices[1].start().wait(lambda _: stores[1].names() == ["tiny", kept])
        devices[1].wait(lambda _: stores[1].manifest("tiny") == tiny_store.manifest("tiny"))
        devices[0].wait(lambda status: status["models"][0]["conflicts"] == [kept])


def add_encoder(devices, stores):
    source = write_encoder(stores[0].root.with_name("bert"))
    coeld("model", "add", source, "--store", stores[0].root)
    devices[1].wait(lambda s: [len(model["devices"]) for model in s["models"]] == [2, 2])
    return source


def vector(device):
    return post(device, "/v1/embeddings", {"model": "bert", "input": "hi"})["data"][0]["embedding"]


@slow
@pytest.mark.parametrize("kinds", sized([KINDS], [[kind] for kind in KINDS]), ids="-".join)
def test_every_file_of_state_and_store_comes_back_or_is_named(tmp_path, tiny_store, kinds):
    with swarm(tmp_path, tiny_store) as (devices, stores):
        device, store, rng = devices[1], stores[1], Random(kinds[0])
        state = device.folder / "state"
        add_encoder(devices, stores)
        for command in "pause", "resume", "key add webui", "model cp tiny second":
            coeld(*command.split(), "--config", device.config)

        def observed():
            me, keys = device.status()["node"]["me"], device.request("GET", "/keys")
            return me, keys, answers(device, "second"), vector(device)

        before = observed()
        weights = {p: p.read_bytes() for p in files_in(store.root) if len(p.name) == 64}
        small = [
            p for p in files_in(state, store.root) if p not in weights and p.suffix != ".spare"
        ]
        spares = [*map(state_files.spare_of, small)]
        # Only this device knows these. All others come back even if both copies are damaged.
        local = "identity.json", "swarm.json", "keys.json", "paused-until"
        replicated = [path for path in small + spares if not path.name.startswith(local)]

        def is_repaired(_status):
            with contextlib.suppress(FileNotFoundError):
                same = all(path.read_bytes() == data for path, data in weights.items())
                return same and all(map(state_files.is_intact, small))

        for victims in small, spares, [*weights], replicated:
            device.stop()
            for path in victims:
                damage(path, rng.choice(kinds), rng)
            device.start().wait(is_repaired)
            all_ready(devices)
            assert observed() == before

        device.stop()
        for path in state.glob("paused-until*"):
            damage(path, "zeroed", rng)
        verdict(device.start(), f"degraded: {state}/paused-until on this device is damaged")
        verdict(devices[0], f"degraded: {state}/paused-until on d1 is damaged")
        (state / "paused-until").unlink()
        all_ready(devices)


@slow
def test_an_embedding_model_survives_its_device_and_follows_updates(tmp_path, tiny_store):
    with swarm(tmp_path, tiny_store) as (devices, stores):
        source = add_encoder(devices, stores)
        coeld("model", "add", source, "--bits", 32, "--update", "--store", stores[0].root)
        devices[1].wait(lambda _: Encoders(stores[1]).manifest("bert").version == 2)
        before = vector(devices[0])
        devices[0].kill()
        verdict(devices[1], "d0 has been away")
        assert vector(devices[1]) == before
        assert not needs_repair(stores[1], "bert")
        all_ready([devices[0].start(), devices[1]])
        coeld("model", "rm", "bert", "--config", devices[0].config)
        devices[0].wait(lambda s: len(s["models"][1]["devices"]) == 1)
        assert vector(devices[0]) == before
        assert Encoders(stores[0]).names() == []
        delete(devices[0], "bert")
        devices[1].wait(lambda _: not files_in(*(store.root / "encoders" for store in stores)))


@slow
def test_a_removed_model_frees_its_space(tmp_path, tiny_store, tiny):
    with swarm(tmp_path, tiny_store) as (devices, stores):
        coeld("model", "rm", "tiny", "--config", devices[0].config)
        assert not stores[0].blob_names()
        fetched_for_a_load = tiny.experts[0][0]
        stores[0].put(tiny_store.blob_path(fetched_for_a_load).read_bytes())
        delete(devices[0], "tiny")
        devices[0].wait(lambda _: not any(store.used_bytes() for store in stores))


@slow
def test_a_device_with_a_read_only_card_serves_and_every_verdict_names_it(tmp_path, tiny_store):
    if subprocess.run(["unshare", "-m", "true"]).returncode:
        pytest.skip("needs root, for a mount namespace")
    with swarm(tmp_path, tiny_store) as (devices, stores):
        before, me = answers(devices[1]), devices[1].status()["node"]["me"]
        script = 'mount -o bind,ro "$0" "$0" && mount -o bind,ro "$1" "$1" && shift && exec "$@"'
        folders = str(devices[1].folder / "state"), str(stores[1].root)
        for end in devices[1].stop, devices[1].stop, devices[1].kill:  # the incarnation repeats
            end()
            verdict(devices[0], "d1 has been away")
            devices[1].start(("unshare", "-m", "sh", "-c", script, *folders, *DAEMON))
            for device in devices:
                verdict(device, "degraded: The card or disk of d1 is read-only.")
                assert answers(device) == before
            assert devices[1].status()["node"]["me"] == me
