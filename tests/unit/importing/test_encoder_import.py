"""`coeld model add`, `list` and `rm` with embedding models, from folders and a stand-in hub."""

import json
import shutil
from pathlib import Path

import onnx
import pytest

from coeld.engine.worker.encoder import Encoder
from coeld.errors import BadChecksum, CoeldError
from coeld.importing.sources import download
from coeld.store.encoders import Encoders
from coeld.store.store import Store
from coeld.ui.cli import parser_for
from lab.daemons.hub_server import COMMIT, Hub
from lab.models.tiny_encoders import write_encoder, write_reranker
from lab.models.tiny_gguf import write_tiny_llama


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return write_encoder(tmp_path / "notes")


@pytest.fixture
def hub(hub: Hub, folder: Path, monkeypatch) -> Hub:
    hub.repositories = {"tiny/notes": folder}
    monkeypatch.setattr(download, "READ_AHEAD_BYTES", 4096)
    return hub


def coeld(store: Store, *words: object) -> None:
    line = [*map(str, words), "--store", str(store.root)]
    args = parser_for(line).parse_args(line)
    assert (args.run(args) or 0) == 0


def edit(path: Path, change) -> None:
    value = json.loads(path.read_text())
    path.write_text(json.dumps(value | change if isinstance(value, dict) else [*value, change]))


def test_a_model_from_the_hub_is_listed_and_removed(hub, store, folder, capsys) -> None:
    coeld(store, "model", "add", "hf:tiny/notes")
    coeld(store, "model", "add", folder, "--name", "local")
    encoders = Encoders(store)
    manifest = encoders.manifest("notes")
    assert manifest.source == f"hf:tiny/notes@{COMMIT}"
    assert manifest.hash == encoders.manifest("local").hash
    assert store.names() == list(store.partial.iterdir()) == []
    onnx.checker.check_model(encoders.path(manifest, manifest.graph))
    capsys.readouterr()
    coeld(store, "model", "list", "--json")
    row = json.loads(capsys.readouterr().out)["installed"][1]
    assert (row["kind"], row["dimensions"], row["context_tokens"]) == ("embedding", 32, 120)
    assert row["device"]["fits"]
    still_open = Encoder(manifest, store)
    before = still_open.embed([0, 5, 2])
    coeld(store, "model", "rm", "notes")
    assert [path.name for path in (store.root / "encoders").iterdir()] == ["local"]
    assert still_open.embed([0, 5, 2]) == before


@pytest.mark.parametrize(
    ("name", "change", "words"),
    [
        ("config.json", {"model_type": "nomic_bert"}, "family 'nomic_bert'.*bert, camembert"),
        ("config.json", {"model_type": "qwen3"}, "embedding model of the family 'qwen3'"),
        ("config.json", {"position_embedding_type": "alibi"}, "position_embedding_type 'alibi'"),
        ("config.json", {"hidden_size": "wide"}, "hidden_size"),
        ("modules.json", {"type": "models.Dense", "path": "3_Dense"}, "Normalize, Dense"),
        ("modules.json", {"type": "models.Pooling", "path": "../x"}, "modules.json.*path"),
        ("modules.json", None, "so it is a base model"),
        ("1_Pooling/config.json", {"pooling_mode_max_tokens": True}, r"'mean\+max'"),
    ],
)
def test_what_cannot_run_is_refused_before_the_download(hub, store, folder, name, change, words):
    edit(folder / name, change) if change else (folder / name).unlink()
    with pytest.raises(CoeldError, match=words):
        coeld(store, "model", "add", "hf:tiny/notes")
    assert (hub.weight_bytes(), list(store.partial.iterdir())) == (0, [])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"num_hidden_layers": 3}, "no tensor encoder.layer.2"),
        ({"intermediate_size": 96}, r"has the shape \(64, 32\)"),
        ({"vocab_size": 9}, "more tokens than its weights"),
        ({"max_position_embeddings": 2}, "no room for a text"),
    ],
)
def test_files_that_do_not_belong_together_are_refused(store, folder, change, words) -> None:
    edit(folder / "config.json", change)
    with pytest.raises(CoeldError, match=words):
        coeld(store, "model", "add", folder)
    assert Encoders(store).names() == []


def test_a_reranker_comes_from_the_hub_and_a_classifier_is_refused(hub, store, tmp_path, capsys):
    folder = hub.repositories["tiny/ranks"] = write_reranker(tmp_path / "ranks")
    coeld(store, "model", "add", "hf:tiny/ranks")
    assert "/v1/rerank" in capsys.readouterr().out
    coeld(store, "model", "list")
    assert "kB, reranker, " in capsys.readouterr().out
    edit(folder / "config.json", {"id2label": {"0": "no", "1": "maybe", "2": "yes"}})
    with pytest.raises(CoeldError, match="classifier with 3 labels"):
        coeld(store, "model", "add", "hf:tiny/ranks", "--name", "labels")


def test_an_embedding_model_in_gguf_is_refused_with_the_way_out(store, tmp_path) -> None:
    with pytest.raises(CoeldError, match=r"embedding model in GGUF.*all-minilm-l6-v2"):
        coeld(store, "model", "add", write_tiny_llama(tmp_path / "b.gguf", architecture="bert"))


def test_a_snapshot_in_the_hubs_cache_is_read_through_its_links(store, folder, tmp_path) -> None:
    blobs, snapshot = tmp_path / "m" / "blobs", tmp_path / "m" / "snapshots" / "abc"
    blobs.mkdir(parents=True)
    shutil.copytree(folder, snapshot)
    for index, path in enumerate([path for path in snapshot.rglob("*") if path.is_file()]):
        path.symlink_to(path.rename(blobs / str(index)))
    coeld(store, "model", "add", snapshot)
    assert Encoders(store).names() == ["abc"]


def test_an_update_replaces_the_files(store, folder, tmp_path) -> None:
    coeld(store, "model", "add", folder)
    for words, options in ("installed already", []), ("nothing to update", ["--update"]):
        with pytest.raises(CoeldError, match=words):
            coeld(store, "model", "add", folder, *options)
    coeld(store, "model", "add", write_encoder(tmp_path / "2" / "notes", seed=1), "--update")
    manifest = Encoders(store).manifest("notes")
    Encoders(store).verify(manifest)
    assert (manifest.version, len([*(store.root / "encoders" / "notes").iterdir()])) == (2, 5)


def test_the_two_kinds_share_no_name_and_no_command(store, folder, tiny_gguf) -> None:
    coeld(store, "model", "add", folder)
    coeld(store, "model", "add", tiny_gguf)
    for words, *line in [
        ("a chat model 'tiny'", "model", "add", folder, "--name", "tiny", "--update"),
        ("an embedding model 'notes'", "model", "add", tiny_gguf, "--name", "notes", "--update"),
        ("stored in 8 bits", "model", "add", folder, "--name", "other", "--bits", 4),
        ("generates no text", "run", "notes", "hello", "--socket", store.root / "none"),
        ("is an embedding model", "plan", "--model", "all-minilm", "--devices", "n100"),
    ]:
        with pytest.raises(CoeldError, match=words):
            coeld(store, *line)
    coeld(store, "model", "rm", "tiny")
    Encoders(store).verify(Encoders(store).manifest("notes"))


def test_a_damaged_model_is_reported_and_can_be_removed(store, folder, capsys) -> None:
    coeld(store, "model", "add", folder)
    manifest = Encoders(store).manifest("notes")
    weights = Encoders(store).path(manifest, manifest.weights)
    weights.write_bytes(weights.read_bytes()[::-1])
    with pytest.raises(BadChecksum, match="coeld model rm notes"):
        Encoder(manifest, store)
    coeld(store, "model", "list")
    assert "INCOMPLETE" in capsys.readouterr().out
    coeld(store, "model", "add", folder)
    assert Encoders(store).manifest("notes") == manifest
    Encoders(store).verify(manifest)
    for copy in weights.parent.glob("manifest.json*"):
        copy.write_text("{")
    coeld(store, "model", "list")
    assert "notes  DAMAGED" in capsys.readouterr().out
    coeld(store, "model", "rm", "notes")
    assert Encoders(store).names() == []
