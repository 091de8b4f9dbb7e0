"""The order of flushes and renames, which decides what a power cut leaves. A killed process cannot
show it, because the kernel still writes what was not flushed."""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from coeld.store.checksums import ChecksumWriter
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.store import Store
from tests.fakes.fake_model import install


class Journal:
    """Records the real system calls. A file's content is durable after its own flush, and a rename
    or a deletion after that of its folder."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.calls: list[tuple[str, Path]] = []
        flushed: dict[Path, bytes] = {}
        real_fsync, real_replace, real_unlink = os.fsync, os.replace, os.unlink

        def fsync(descriptor: int) -> None:
            real_fsync(descriptor)
            path = Path(f"/proc/self/fd/{descriptor}").readlink()
            self.calls.append(("flush", path))
            if path.is_file():
                flushed[path] = path.read_bytes()

        def rename(source: Path, target: Path) -> None:
            assert flushed.get(source) == source.read_bytes(), f"{target} is not flushed"
            real_replace(source, target)
            flushed[target] = flushed.pop(source)
            self.calls.append(("rename", target))

        def unlink(path: Path, **options) -> None:
            real_unlink(path, **options)
            self.calls.append(("delete", path))

        for name, function in (("fsync", fsync), ("replace", rename), ("unlink", unlink)):
            monkeypatch.setattr(os, name, function)

    def durable(self, kind: str, before: tuple[str, Path] | None = None) -> set[Path]:
        """Return the paths whose rename or deletion survives a power cut at that call, or now."""
        calls = self.calls[: self.calls.index(before)] if before else self.calls
        return {
            path
            for at, (call, path) in enumerate(calls)
            if call == kind and ("flush", path.parent) in calls[at:]
        }


@pytest.fixture
def journal(monkeypatch) -> Journal:
    return Journal(monkeypatch)


@pytest.fixture
def store(tmp_path) -> Store:
    return Store(tmp_path)


def test_all_blobs_are_durable_before_the_manifest_appears(store, journal) -> None:
    manifest, path = install(store.root), store.manifest_path("tiny")
    assert journal.durable("rename", ("rename", path)) >= {*map(store.blob_path, manifest.blobs())}
    assert path in journal.durable("rename")


def test_the_older_version_is_durable_before_an_update_replaces_it(store, journal) -> None:
    first = install(store.root)
    journal.calls.clear()
    store.save(replace(first, version=2, tokenizer=store.put(b"{ }")))
    (older,) = store.older_manifest_paths("tiny")
    assert older in journal.durable("rename", ("rename", store.manifest_path("tiny")))


def test_a_manifest_is_gone_for_good_before_any_of_its_blobs(store, journal) -> None:
    manifest, path = install(store.root), store.manifest_path("tiny")
    copies = {*path.parent.iterdir()}
    store.remove("tiny")
    for ref in manifest.blobs():
        assert journal.durable("delete", ("delete", store.blob_path(ref))) >= copies


def test_a_fetched_blob_is_flushed_when_it_is_sealed(tmp_path, journal) -> None:
    part, blob = tmp_path / "part", tmp_path / "blob"
    with part.open("a+b") as file:
        writer = ChecksumWriter(file)
        writer.write(b"weights")
        writer.seal()
        part.replace(blob)
    assert journal.calls == [("flush", part), ("rename", blob)]


def test_an_encoder_is_complete_at_every_moment_of_an_update(store, journal) -> None:
    encoders = Encoders(store)

    def save(version: int) -> set[Path]:
        journal.calls.clear()
        parts = "graph", "weights", "tokenizer"
        manifest = EncoderManifest(
            name="bert", source="", licence="", version=version, family="bert", layers=1, vocab=1,
            dimensions=1, tokens_max=1, pooling="mean", normalized=True, prompt="", memory_bytes=1,
            **{part: encoders.stage([f"{part} {version}".encode()]) for part in parts},
        )  # fmt: skip
        encoders.save(manifest)
        return {encoders.path(manifest, ref) for ref in manifest.files()}

    with store.lock():
        old, new = save(1), save(2)
    path = encoders.manifest_path("bert")
    assert journal.durable("rename", ("rename", path)) >= new
    assert all(path in journal.durable("rename", ("delete", each)) for each in old)
