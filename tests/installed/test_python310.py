"""The documented way for JetPack 6, on a machine whose only Python is 3.10.

The machine is Debian 12 for this processor, not Ubuntu on a Jetson. It has no network, so packages
are downloaded beforehand.
"""

import shutil
import struct
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.installing.machine import LOCK, OBJECTS, ROOT, Machine, debian, impossible
from lab.waiting import until
from tests.harness.service import ask, shown

MICROMAMBA = shutil.which("micromamba")
WHY_NOT = impossible() or ("" if MICROMAMBA else "micromamba is not installed")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT or "never")]
STEPS = (
    "~/micromamba create -y -p ~/.coeld-python -c conda-forge python=3.12",
    "~/.coeld-python/bin/python -m venv ~/.coeld"
    " && PIP_EXTRA_INDEX_URL=' ' ~/.coeld/bin/pip install -c coeld/constraints.txt .",
)
OFFLINE = "MAMBA_OFFLINE=true MAMBA_ROOT_PREFIX=/mamba PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
INSTALL = "env", "SUDO_USER=anna", "/home/anna/.coeld/bin/coeld", "service", "install"
PT_GNU_STACK, PF_RWX = 0x6474E551, 7


def download(root: Path) -> None:
    """Python 3.10, installed; Python 3.12 and coeld's dependencies, into caches."""
    create = MICROMAMBA, "create", "-qy", "-r", root / "mamba", "-c", "conda-forge", "--always-copy"
    subprocess.run([*create, "-p", root / "opt/system", "python=3.10"], check=True)
    subprocess.run([*create, "-p", root.parent / "py312", "python=3.12", "pip"], check=True)
    (root / "usr/bin/python3").symlink_to("/opt/system/bin/python3.10")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    needed = project["project"]["dependencies"] + project["build-system"]["requires"]
    pip = root.parent / "py312/bin/python", "-m", "pip", "download", "-qq", "-c", LOCK
    subprocess.run([*pip, "--dest", root / "wheels", *needed], check=True)


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory, tiny_gguf: Path) -> Iterator[Machine]:
    root = debian("bookworm", tmp_path_factory.mktemp("machine"), "gcc")
    download(root)
    shutil.copy(tiny_gguf, root / "tiny.gguf")
    subprocess.run(["git", "clone", "-q", "--no-hardlinks", ROOT, root / "checkout"], check=True)
    machine = Machine(root)
    machine.boot()
    machine.run("useradd", "--create-home", "anna")
    shutil.copy(MICROMAMBA, root / "home/anna")
    machine.run("chown", "-R", "anna:", "/mamba", "/checkout")
    yield machine
    machine.stop()


@pytest.fixture(scope="module")
def answer(machine: Machine) -> str:
    assert machine.run("python3", "--version").startswith("Python 3.10.")
    for step in STEPS:
        assert step in (ROOT / "docs/installing.md").read_text()
        script = f"export {OFFLINE} {OBJECTS}; cd /checkout && {step} && echo finished"
        said = machine.run("sh", "-c", script, user="anna")
        assert said.endswith("finished"), said
    said = machine.run(*INSTALL)
    assert "coeld runs" in said, said + machine.run("journalctl", "-n", "20")
    machine.run("coeld", "model", "add", "/tiny.gguf")
    return ask(machine)


def test_the_service_answers_fully_hardened_and_encrypted(machine: Machine, answer: str) -> None:
    assert shown(machine, "MemoryDenyWriteExecute") == "yes"
    machine.run("coeld", "invite")
    until(lambda: '"encrypted": true' in machine.run("coeld", "status", "--json"), poll_s=1)
    assert ask(machine) == answer


def mark_stack_executable(program: Path) -> None:
    elf = bytearray(program.read_bytes())
    start, size, count = struct.unpack_from("<32xQ14xHH", elf)
    for header in range(start, start + size * count, size):
        if struct.unpack_from("<I", elf, header)[0] == PT_GNU_STACK:
            struct.pack_into("<I", elf, header + 4, PF_RWX)
    program.write_bytes(elf)


def test_a_python_with_an_executable_stack_works_too(machine: Machine, answer: str) -> None:
    machine.run("systemctl", "stop", "coeld.socket", "coeld.service")
    mark_stack_executable(machine.root / "home/anna/.coeld-python/bin/python3.12")
    assert "MemoryDenyWriteExecute is off" in machine.run(*INSTALL)
    assert ask(machine) == answer
