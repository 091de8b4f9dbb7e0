"""`coeld model rm` deletes no file that the other members lack, unless it is told to."""

from pathlib import Path

import pytest

from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons.agents import Daemon
from lab.daemons.several_models import coeld, swarm_of
from lab.models.importing import import_file, linked
from lab.models.tiny_encoders import write_encoder
from lab.models.tiny_gguf import write_tiny_llama

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
MEMORY = {"budget_mb": 100}


@pytest.fixture
def remove(capsys):
    def run(device: Daemon, *words: str) -> tuple[int, str]:
        capsys.readouterr()
        status = main(["model", "rm", *words, "--config", str(device.config)])
        return status, capsys.readouterr().err

    return run


def listed_by(device: Daemon, name: str, count: int) -> None:
    device.wait(
        lambda s: any(m["name"] == name and len(m["devices"]) == count for m in s["models"])
    )


def test_the_other_members_must_have_all_files_together(
    tmp_path: Path, tiny_store: Store, remove
) -> None:
    first = linked(tiny_store, tmp_path / "s0")
    for seed, name in enumerate(("shared", "part", "updated"), 1):
        import_file(first, write_tiny_llama(tmp_path / f"{name}.gguf", seed=seed), name)
    second, third = (linked(first, tmp_path / f"s{number}") for number in (1, 2))
    import_file(first, write_tiny_llama(tmp_path / "own.gguf", seed=4), "own")
    shared, part = (first.manifest(name).expert_blobs() for name in ("shared", "part"))
    for store, lacking in (second, shared[0]), (third, shared[1]):
        store.delete([lacking.sha256, part[0].sha256])
    update = write_tiny_llama(tmp_path / "next.gguf", seed=5)
    coeld("model", "add", update, "--name", "updated", "--update", "--store", second.root)
    with swarm_of(tmp_path, [s.root for s in (first, second, third)], memory=MEMORY) as devices:
        device, before = devices[0], first.blob_names()
        listed_by(device, "part", 3)
        for name, only_here in ("part", 1), ("own", len(first.manifest("own").blobs())):
            status, said = remove(device, name)
            assert (status, f"a copy of {only_here} of its" in said) == (1, True), said
            assert ("--everywhere" in said, "--force" in said) == (True, True)
        assert first.blob_names() == before
        for name in "shared", "updated":
            status, said = remove(device, name)
            assert (status, "still have it" in said) == (0, True), said
        status, said = remove(device, "part", "--force")
        assert (status, "may lack some of its files" in said) == (0, True), said
        assert first.names() == ["own", "tiny"]


def test_a_copy_counts_only_while_both_daemons_run(tmp_path: Path, tiny_store: Store, remove):
    stores = [linked(tiny_store, tmp_path / name) for name in "ab"]
    coeld("model", "add", write_encoder(tmp_path / "bert"), "--store", stores[0].root)
    with swarm_of(tmp_path, [store.root for store in stores], memory=MEMORY) as (one, other):
        listed_by(other, "bert", 2)
        listed_by(one, "bert", 2)
        assert remove(other, "bert")[0] == 0
        assert remove(one, "bert")[0] == 1, "at once, while gossip still lists the other copy"
        other.stop()
        assert "no other running member" in remove(one, "tiny")[1]
        one.stop()
        assert "Start the daemon" in remove(one, "tiny")[1]
        assert (stores[0].names(), Encoders(stores[0]).names()) == (["tiny"], ["bert"])
        assert remove(one, "bert", "--force") == (0, "")
        coeld("leave", "--config", one.config)
        assert (remove(one, "tiny"), stores[0].blob_names()) == ((0, ""), set())


def test_a_daemon_that_shares_the_store_has_no_copy(tmp_path: Path, tiny_store: Store, remove):
    store = linked(tiny_store, tmp_path / "store")
    with swarm_of(tmp_path, [store.root] * 2, memory=MEMORY) as devices:
        listed_by(devices[0], "tiny", 2)
        assert (remove(devices[0], "tiny")[0], store.names()) == (1, ["tiny"])
