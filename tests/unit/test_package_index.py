"""Every installer takes its packages from pip's main index, whatever extra one the host has.

Both indexes are folders, and the extra one has a newer version, which pip would prefer.
"""

import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from zipfile import ZipFile

import pytest

from coeld.host import gpu
from coeld.ui.service import gpu_packages, rebuild
from lab.daemons.agents import ROOT


def index(folder: Path, version: str) -> str:
    name = f"probe-{version}-py3-none-any.whl"
    (folder / "probe").mkdir(parents=True)
    (folder / "probe/index.html").write_text(f'<!DOCTYPE html><a href="{name}">{name}</a>')
    with ZipFile(folder / "probe" / name, "w") as wheel:
        info = f"probe-{version}.dist-info"
        wheel.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: probe\nVersion: {version}"
        )
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any")
    return folder.as_uri()


def plain_pip(*words: str) -> None:
    subprocess.run([sys.executable, "-m", "pip", "install", *words], check=True)


def deploy(*words: str) -> None:
    run = runpy.run_path(str(ROOT / "scripts/deploy_host.py"))["run"]
    run(sys.executable, "-m", "pip", "install", *words)


def repair(*words: str) -> None:
    rebuild.pip_install(Path(sys.executable), *words)


def gpu_extra(*words: str) -> None:
    if os.geteuid() or Path(sys.prefix).stat().st_uid:
        pytest.skip("this needs root, and an environment that root owns")
    gpu_packages._run_as_owner(*rebuild.PIP_INSTALL, *words)


def printed_command(*words: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gpu, "PACKAGES", words)
        subprocess.run(gpu.install_command(), shell=True, check=True)


@pytest.mark.parametrize("install", [plain_pip, deploy, repair, gpu_extra, printed_command])
def test_the_owners_mirror_is_used_and_the_extra_index_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, install: Callable[..., None]
) -> None:
    mirror, extra = index(tmp_path / "mirror", "1"), index(tmp_path / "piwheels", "2")
    (tmp_path / "pip.conf").write_text(f"[global]\nindex-url={mirror}\nextra-index-url={extra}\n")
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    report = tmp_path / "report.json"
    install("--dry-run", "--disable-pip-version-check", f"--report={report}", "probe")
    (chosen,) = json.loads(report.read_text())["install"]
    assert chosen["metadata"]["version"] == ("2" if install is plain_pip else "1")
