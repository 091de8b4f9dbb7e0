"""A store works on a file system that refuses chmod, such as exFAT. A secret is not put there."""

import errno
import os

import pytest

from coeld import state_files
from coeld.store.store import Store
from lab.daemons.several_models import coeld


@pytest.fixture(autouse=True)
def _without_modes(tiny_gguf, monkeypatch) -> None:
    def refuse(*_arguments: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "fchmod", refuse)


def test_a_model_and_an_alias_are_installed(tmp_path, tiny_gguf) -> None:
    coeld("model", "add", tiny_gguf, "--name", "tiny", "--store", tmp_path)
    coeld("model", "cp", "tiny", "other", "--store", tmp_path)
    store = Store(tmp_path)
    store.verify(store.manifest("tiny").blobs())


def test_a_secret_is_refused(tmp_path) -> None:
    with pytest.raises(PermissionError):
        state_files.write(tmp_path / "swarm.json", b"{}", mode=0o600)
    assert not (tmp_path / "swarm.json").exists()
