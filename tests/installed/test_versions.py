"""Each build has its own rising version, without tags. A project with coeld's build files and a
one-line kernel stands in for the real one, whose kernels take a minute to compile."""

import ctypes
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.version import Version

from lab.installing.machine import ROOT

BUILD_FILES = (
    *(".gitattributes", ".gitignore", "MANIFEST.in", "README.md", "setup.py"),
    *("scripts/version.py", "coeld/__init__.py"),
)


def shell(folder: Path, script: str, **variables: str) -> str:
    return subprocess.check_output(
        ["sh", "-ec", script], cwd=folder, env=os.environ | variables, text=True
    ).strip()


def commit(project: Path, day: int) -> None:
    (project / "coeld/day.c").write_text(f"int day(void) {{ return {day}; }}")
    script = "git add -A; git -c user.name=a -c user.email=a@example.org commit -qm change"
    shell(project, script, GIT_COMMITTER_DATE=f"2020-01-{day:02}T12:00:00+02:00")


def version(folder: Path) -> Version:
    return Version(shell(folder, f"{sys.executable} -m versioningit"))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    project = tmp_path / "project"
    for name in BUILD_FILES:
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, project / name)
    script = project / "scripts/version.py"  # the tests themselves may come from an archive
    script.write_text(re.sub("ARCHIVED = .*", 'ARCHIVED = "$Format:%ct %H$"', script.read_text()))
    text = (ROOT / "pyproject.toml").read_text()
    text = re.sub(r"(?m)^(sources|depends) = \[[^]]*]", r'\1 = ["coeld/day.c"]', text)
    (project / "pyproject.toml").write_text(text)
    shell(project, "git init -q")
    commit(project, 1)
    return project


def test_a_checkout_a_shallow_clone_and_an_archive_have_the_same_version(project: Path) -> None:
    commit(project, 2)
    shell(project, f"git clone -q --depth=1 {project.as_uri()} ../clone")
    shell(project, "git archive --prefix=archive/ HEAD | tar -xC ..")
    found = {str(version(project.with_name(name))) for name in ("project", "clone", "archive")}
    assert found == {"0.6.0.post20200102100000+g" + shell(project, "git rev-parse HEAD")[:8]}


def test_versions_rise_with_commits_and_with_uncommitted_changes(project: Path) -> None:
    first = version(project)
    commit(project, 2)
    second = version(project)
    (project / "coeld/day.c").unlink()
    assert Version("0.6.0") < first < second < version(project)
    shutil.rmtree(project / ".git")
    assert second < version(project)


@pytest.mark.slow
def test_an_archive_unpacked_over_a_younger_build_is_built_anew(project: Path) -> None:
    for day in (2, 3):
        commit(project, day)
        shell(project, "git archive --prefix=archive/ HEAD | tar -xC ..")
        shell(project.parent, f"{sys.executable} -m pip wheel -q --no-deps ./archive")
    with ZipFile(max(project.parent.glob("*.whl"))) as wheel:
        assert Version(wheel.read("coeld/VERSION").decode()) == version(project)
        assert (
            ctypes.CDLL(wheel.extract("coeld/engine/model/native/_kernels.so", project)).day() == 3
        )
