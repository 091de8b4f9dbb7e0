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
        state_files.repair(path, chosen := state_files.choose(path))
        assert chosen.is_spare == (victim == path)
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


def test_a_release_without_checksums_reads_and_replaces_the_files(tmp_path):
    for name, parse in zip(FILES, (json.loads, bytes.split, int), strict=True):
        path = tmp_path / name
        state_files.write(path, FILES[name])
        assert parse(path.read_bytes()) == parse(FILES[name])
        path.write_bytes(b"7\n")
        assert state_files.read(path) == b"7\n"
        state_files.repair(path, state_files.choose(path))
        assert state_files.is_intact(path)


def test_a_missing_file_comes_back_unless_it_grants_access_or_was_removed(tmp_path):
    order, keys = paths = tmp_path / "order", tmp_path / "keys.json"
    for path in paths:
        state_files.write(path, b"{}")
        path.unlink()
    assert state_files.read(order) == b"{}"
    with pytest.raises(state_files.LostFile):
        state_files.read(keys)
    for path in paths:
        state_files.remove(path)
        with pytest.raises(FileNotFoundError):
            state_files.read(path)


def test_a_write_keeps_every_edit_that_it_replaces_until_the_file_is_removed(tmp_path):
    state_files.write(path := tmp_path / "keys.json", b"{}")
    for edit in b"first", b"[2]", b"first":
        path.write_bytes(edit)
        state_files.write(path, b"{}")
    assert [p.read_bytes() for p in sorted(tmp_path.glob("*.rejected*"))] == [b"first", b"[2]"]
    state_files.remove(path)
    assert not [*tmp_path.iterdir()]


def test_no_spare_copy_undoes_what_a_release_without_them_has_revoked(tmp_path):
    for name in "identity.json", *state_files.ACCESS:
        state_files.write(tmp_path / name, b"[1]")
    (tmp_path / "identity.json").write_bytes(b"[2]")
    (tmp_path / "swarm.json").unlink()
    (tmp_path / "keys.json").write_bytes(b"")
    state_files.retire_outdated_spares(tmp_path)
    assert not state_files.restore(tmp_path / "swarm.json")
    with pytest.raises(DamagedFile):
        state_files.read(tmp_path / "keys.json")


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
