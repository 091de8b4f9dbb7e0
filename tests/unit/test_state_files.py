"""State files survive damage and power cuts, and releases without checksums share them."""

import errno
import json
import os

import pytest

from coeld import state_files
from coeld.state_files import DamagedFile, spare_of

FILES = {"keys.json": b'{"webui": "0a1b"}\n', "order": b"granite\nsmol\n", "paused-until": b"-1\n"}


def damaged_versions(data):
    for size in range(len(data)):
        yield data[:size]
        yield data[:size].ljust(len(data), b"\0")
    for bit in range(8 * len(data)):
        yield (int.from_bytes(data) ^ 1 << bit).to_bytes(len(data))


@pytest.mark.parametrize("name", FILES)
def test_every_cut_and_every_flipped_bit_is_corrected_by_the_other_copy(tmp_path, name):
    path = tmp_path / name
    state_files.write(path, FILES[name], 0o640)
    data = path.read_bytes()
    for victim in path, spare_of(path):
        for damaged in damaged_versions(data):
            victim.write_bytes(damaged)
            assert state_files.read(path) == FILES[name], damaged
            assert not state_files.is_intact(path)
        assert state_files.repair(path) == (victim == path)
        assert (victim.read_bytes(), victim.stat().st_mode & 0o777) == (data, 0o640)


def test_without_a_spare_copy_damage_is_an_error_and_never_another_value(tmp_path):
    path = tmp_path / "keys.json"
    data = state_files.with_checksum(FILES[path.name])
    for damaged in damaged_versions(data):
        path.write_bytes(damaged)
        try:
            assert json.loads(state_files.read(path)) == json.loads(data)
        except DamagedFile:
            assert damaged != FILES[path.name]


def test_a_release_without_checksums_reads_replaces_and_deletes_the_files(tmp_path):
    for name, parse in zip(FILES, (json.loads, bytes.split, int), strict=True):
        path = tmp_path / name
        state_files.write(path, FILES[name])
        assert parse(path.read_bytes()) == parse(FILES[name])
        path.write_bytes(b"7\n")
        assert state_files.read(path) == b"7\n"
        assert not state_files.repair(path)
        assert state_files.is_intact(path)
        path.unlink()
        with pytest.raises(FileNotFoundError):
            state_files.read(path)


@pytest.mark.parametrize("syncs", range(4))
@pytest.mark.parametrize("fault", [KeyboardInterrupt(), OSError(errno.EROFS, "read-only")])
def test_an_interrupted_write_leaves_the_old_content_or_the_new(
    tmp_path, monkeypatch, syncs, fault
):
    path, left = tmp_path / "order", iter(range(syncs))
    state_files.write(path, b"old")

    def fsync(_file):
        if next(left, None) is None:
            raise fault

    monkeypatch.setattr(os, "fsync", fsync)
    try:
        state_files.write(path, b"new")
        assert not spare_of(path).exists()
    except type(fault):
        pass
    assert state_files.read(path) == (b"new" if syncs else b"old")
