"""The store: what exists, what is refused, what is shared, what is left after trouble."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random

import numpy as np
import pytest
from msgspec.structs import replace

from coeld.errors import BadChecksum, BadModelFile, DiskFull, ModelError, UnknownModel
from coeld.store.shape import BlobRef
from coeld.store.store import Store, default_store, free_bytes
from tests.fakes.fake_model import install
from tests.harness.damage import damage


@pytest.fixture
def store(tiny_store: Store, tmp_path: Path) -> Store:
    """A store that a test may change."""
    return Store(shutil.copytree(tiny_store.root, tmp_path / "store"))


def rot(store: Store, ref: BlobRef) -> None:
    damage(store.blob_path(ref), "flipped", Random(0))


def test_a_manifest_comes_back_as_it_was_saved(tiny_store, tiny) -> None:
    assert tiny_store.manifest("tiny") == tiny
    assert tiny_store.models() == [tiny]
    tiny_store.verify(tiny.blobs())


def test_nothing_is_installed_in_a_directory_that_does_not_exist(tmp_path: Path) -> None:
    store = Store(tmp_path / "none")
    assert store.models() == []
    with pytest.raises(UnknownModel, match="installed: none"):
        store.manifest("tiny")
    with pytest.raises(UnknownModel):
        store.remove("tiny")
    assert not store.root.exists()


def test_an_unknown_name_is_answered_with_the_known_ones(tiny_store: Store) -> None:
    with pytest.raises(UnknownModel, match=r"'huge'.*installed: tiny"):
        tiny_store.manifest("huge")


@pytest.mark.parametrize("name", ["", "../tiny", "a/b", "Tiny", ".hidden", "a" * 65, "a\n", "ä"])
def test_a_name_cannot_leave_the_folder(tiny_store: Store, name: str) -> None:
    with pytest.raises(ModelError, match="cannot be the name"):
        tiny_store.manifest(name)


def test_weights_are_views_of_the_file_and_cannot_be_written(tiny_store, tiny) -> None:
    for ref in (tiny.head, tiny.trunk[0], tiny.experts[1][7]):
        for name, view in tiny_store.tensors(ref).items():
            assert view.shape == ref.tensors[name].shape
            assert not view.flags.owndata
            assert not view.flags.writeable
            assert view.ctypes.data % 64 == 0


def test_a_blob_of_the_wrong_size_is_not_here(store, tiny) -> None:
    ref = tiny.experts[0][0]
    path = store.blob_path(ref)
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[:-1])
    assert not store.has(ref)
    with pytest.raises(BadChecksum, match="missing or damaged"):
        store.tensors(ref)


@pytest.mark.parametrize("harm", [rot, lambda store, ref: store.blob_path(ref).unlink()])
def test_a_damaged_blob_is_named_and_removed_so_that_it_can_come_again(store, tiny, harm) -> None:
    bad, good = tiny.experts[0][3], tiny.experts[0][4]
    data = store.blob_path(bad).read_bytes()
    harm(store, bad)
    with pytest.raises(BadChecksum, match=f"{bad.sha256} is missing or damaged"):
        store.verify([good, bad])
    assert (store.has(good), store.has(bad)) == (True, False)
    store.put(data)
    store.verify(tiny.blobs())


def test_no_blob_is_removed_from_a_store_that_another_process_changes(store, tiny) -> None:
    rot(store, tiny.head)
    with Store(store.root).lock(), pytest.raises(BadChecksum):
        store.verify([tiny.head])
    assert store.has(tiny.head)
    with pytest.raises(BadChecksum):
        store.verify([tiny.head])
    assert not store.has(tiny.head)


def test_storing_a_blob_again_mends_it(store, tiny) -> None:
    data = store.blob_path(tiny.head).read_bytes()
    rot(store, tiny.head)
    assert store.put(data).sha256 == tiny.head.sha256
    store.verify([tiny.head])


def test_removing_a_model_keeps_what_another_one_shares(store, tiny) -> None:
    own = store.put(b"{{ messages }}")
    store.save(replace(tiny, name="other", chat_template=own))
    store.remove("tiny")
    assert store.names() == ["other"]
    store.verify(store.manifest("other").blobs())
    assert tiny.chat_template is not None
    assert not store.has(tiny.chat_template)
    store.remove("other")
    assert list((store.root / "blobs").iterdir()) == []


def test_blobs_of_a_damaged_neighbour_are_not_collected(store, tiny) -> None:
    (store.root / "models" / "damaged.json").write_text("{")
    with pytest.raises(ModelError, match="kept"):
        store.remove("tiny")
    assert store.has(tiny.head)
    store.remove("damaged")
    assert not store.has(tiny.head)


def test_blobs_are_read_only_and_stored_once(store: Store) -> None:
    ref = store.put(b"hello")
    path = store.blob_path(ref)
    before = path.stat()
    assert before.st_mode & 0o777 == 0o444
    assert store.put(b"hello") == ref
    assert path.stat().st_ino == before.st_ino


def test_a_half_written_blob_is_replaced(store: Store) -> None:
    path = store.blob_path(store.put(b"hello"))
    path.chmod(0o644)
    path.write_bytes(b"he")
    store.put(b"hello")
    assert path.read_bytes() == b"hello"


def test_two_changes_at_once_are_refused(store: Store) -> None:
    with (
        store.lock(),
        pytest.raises(ModelError, match="another coeld process"),
        Store(store.root).lock(),
    ):
        pass
    with Store(store.root).lock():
        pass


def test_taking_the_lock_clears_what_a_killed_process_left(store: Store) -> None:
    (store.partial / "file.tmp").write_text("half")
    (store.partial / "folder.tmp").mkdir()
    (store.partial / "folder.tmp" / "file").write_text("half")
    with store.lock():
        assert list(store.partial.iterdir()) == []


def test_too_little_room_is_said_in_bytes_before_anything_is_written(tmp_path: Path) -> None:
    store = Store(tmp_path / "not" / "there" / "yet")
    with pytest.raises(DiskFull, match=r"\d+ bytes are needed, \d+ are free"):
        store.require_free(free_bytes(tmp_path) + (1 << 40))


def test_a_store_that_cannot_be_written_says_so(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with (
        pytest.raises(ModelError, match="cannot write to the store"),
        Store(tmp_path / "file").lock(),
    ):
        pass


def test_the_order_of_installation_survives_updates_and_copies(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    manifests = {name: install(store.root, name) for name in ("m", "z", "a")}
    store.save(replace(manifests["m"], version=2))
    shutil.copytree(store.root, tmp_path / "copy", copy_function=shutil.copy)
    assert store.in_order() == Store(tmp_path / "copy").in_order() == ["m", "z", "a"]
    store.remove("m")
    install(store.root, "m")
    assert store.in_order() == ["z", "a", "m"]


def test_a_store_without_an_order_keeps_that_of_its_file_times(tmp_path: Path) -> None:
    store, first = Store(tmp_path), install(tmp_path, "z")
    install(tmp_path, "a")
    (tmp_path / "order").unlink()
    os.utime(tmp_path / "models" / "z.json", (1, 1))
    store.save(replace(first, version=2))
    assert store.in_order() == ["z", "a"]


def test_a_store_that_vanishes_is_not_made_again(store, tiny) -> None:
    store.manifest(tiny.name)
    away = store.root.rename(store.root.with_name("away"))
    store.root.mkdir()
    for action in (store.names, store.create, lambda: store.save(tiny)):
        with pytest.raises(ModelError, match=r"is gone.*Mount its disk"):
            action()
    store.remove_damaged(tiny.blobs())
    assert [*store.root.iterdir()] == []
    away.replace(store.root)
    assert store.names() == [tiny.name]


@pytest.mark.parametrize("link", ["disk", "disk/store", "disk/store/blobs"])
def test_a_link_that_leads_nowhere_is_named(tmp_path: Path, link: str) -> None:
    (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / link).symlink_to(tmp_path / "missing")
    store = Store(tmp_path / "disk" / "store")
    for action in (store.names, lambda: install(store.root)):
        with pytest.raises(ModelError, match=f"{link} is a link to .*missing, which does not"):
            action()


def test_blobs_on_another_file_system_are_named_as_the_cause(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        if Path(other).stat().st_dev == tmp_path.stat().st_dev:
            pytest.skip("needs two file systems")
        (tmp_path / "blobs").symlink_to(other)
        with pytest.raises(ModelError, match=r"blobs are on different file systems.*whole store"):
            install(tmp_path)


def test_the_default_place_follows_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/somebody")
    monkeypatch.delenv("COELD_STORE", raising=False)
    monkeypatch.delenv("STATE_DIRECTORY", raising=False)
    assert default_store() == Path("/home/somebody/.local/share/coeld/store")
    monkeypatch.setenv("STATE_DIRECTORY", "/var/lib/coeld:/var/lib/other")
    assert default_store() == Path("/var/lib/coeld/store")
    monkeypatch.setenv("COELD_STORE", "/elsewhere")
    assert default_store() == Path("/elsewhere")


def test_the_agent_can_use_the_store_without_numpy() -> None:
    code = (
        "import sys, coeld.store.store, coeld.importing.sources.catalogue\n"
        "import coeld.ui.commands.model\n"
        "heavy = {'numpy', 'onnx', 'onnxruntime', 'gguf', 'tokenizers'} & set(sys.modules)\n"
        "sys.exit(str(heavy) if heavy else 0)"
    )
    run = subprocess.run([sys.executable, "-c", code], env=dict(os.environ), check=False)
    assert run.returncode == 0


def test_a_manifest_under_another_name_is_damaged(store: Store) -> None:
    models = store.root / "models"
    (models / "stolen.json").write_text((models / "tiny.json").read_text())
    with pytest.raises(BadModelFile, match="manifest of 'tiny'"):
        store.manifest("stolen")


def test_views_hold_little_endian_numbers(tiny_store, tiny) -> None:
    views = tiny_store.tensors(tiny.head)
    assert views["norm"].dtype == np.dtype("<f4")
    assert views["head.w"].dtype == np.uint8


def test_a_manifest_is_parsed_again_only_when_its_content_changes(tmp_path, tiny) -> None:
    store, path = Store(tmp_path), tmp_path / "models/tiny.json"
    store.save(tiny)
    assert store.manifest("tiny") is store.manifest("tiny")
    path.write_text(tiny.to_json().replace('"licence": "', '"licence": "new '))
    assert store.manifest("tiny").licence == f"new {tiny.licence}"
