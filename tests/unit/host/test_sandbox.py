"""The service sees its Python, and nothing else of a home folder."""

import os
import pwd
import shlex
import shutil

import pytest

from coeld.host import sandbox


def test_each_link_on_the_way_to_python_is_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "HOMES", (f"{tmp_path}/",))
    venv, link, base = (tmp_path / name for name in ("my venv", "uv/3.14", "uv/3.14.2"))
    for folder in (venv, base):
        (folder / "bin").mkdir(parents=True)
    (base / "bin/python").touch()
    link.symlink_to(base)
    (venv / "bin/python").symlink_to(link / "bin/python")
    binds = sandbox.home_binds(venv / "bin/python", (venv, base, venv / "lib"))
    assert shlex.split(binds) == [f"-{path}" for path in (venv, link, base)]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_moved_store_gets_its_new_owner_both_ways(tmp_path, tiny_store, monkeypatch):
    service, nobody, anna = pwd.getpwnam("daemon").pw_uid, 65534, 1234
    store = shutil.copytree(tiny_store.root, tmp_path / "state/store")
    (store / "a-file-of-a-later-release").touch()
    for path in (store.parent, *store.parent.rglob("*")):
        os.chown(path, nobody, nobody)
    (photo := store / "photo.jpg").touch()
    os.chown(photo, anna, anna)
    monkeypatch.setattr(sandbox, "USER", "daemon")
    sandbox.prepare_store(store)
    assert photo.stat().st_uid == anna
    photo.unlink()
    assert {path.stat().st_uid for path in (store, *store.rglob("*"))} == {service}
    monkeypatch.setattr(sandbox, "SERVICE_STATE", store.parent)
    sandbox.reclaim_state()
    assert {path.stat().st_uid for path in (store, *store.rglob("*"))} == {nobody}


def test_the_device_files_of_cuda_are_made_outside_the_sandbox(tmp_path, monkeypatch):
    (program := tmp_path / "nvidia-modprobe").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert str(program) not in sandbox.gpu_drop_in()
    monkeypatch.setattr(sandbox, "SYSTEM_PATH", str(tmp_path))
    assert [line for line in sandbox.gpu_drop_in().splitlines() if "ExecStart" in line] == [
        f"ExecStartPre=-+{program} -c 0 -c 255",
        f"ExecStartPre=-+{program} -u -c 0",
    ]
    program.unlink()
    assert "ExecStartPre" not in sandbox.gpu_drop_in()
