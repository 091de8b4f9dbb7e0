"""The service sees its Python, and nothing else of a home folder."""

import shlex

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
