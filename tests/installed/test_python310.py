"""Both ways for JetPack 6, on a machine that has no curl, and whose only Python is 3.10.

The machine is Debian 12 for this processor, not Ubuntu on a Jetson. It has no network, so packages
are downloaded beforehand.
"""

import platform
import re
import shutil
import struct
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from zipfile import ZipFile

import pytest

from lab.installing.machine import LOCK, OBJECTS, ROOT, Machine, debian, impossible, next_wheel
from lab.waiting import until
from tests.harness.service import ask, shown

MICROMAMBA = shutil.which("micromamba")
WHY_NOT = impossible() or ("" if MICROMAMBA else "micromamba is not installed")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT or "never")]
STEPS = (
    "~/micromamba create -y -p ~/.coeld-python -c conda-forge python=3.14",
    "~/.coeld-python/bin/python -m venv ~/.coeld"
    " && PIP_EXTRA_INDEX_URL=' ' ~/.coeld/bin/pip install -c coeld/constraints.txt .",
)
OFFLINE = "MAMBA_OFFLINE=true MAMBA_ROOT_PREFIX=/mamba PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels"
INSTALL = "env", "SUDO_USER=anna", "/home/anna/.coeld/bin/coeld", "service", "install"
HOME = "/usr/local/lib/coeld"
PT_GNU_STACK, PF_RWX = 0x6474E551, 7


def download(root: Path) -> None:
    """Python 3.10, installed; Python 3.14 and coeld's dependencies, into caches."""
    create = MICROMAMBA, "create", "-qy", "-r", root / "mamba", "-c", "conda-forge", "--always-copy"
    subprocess.run([*create, "-p", root / "opt/system", "python=3.10"], check=True)
    subprocess.run([*create, "-p", root.parent / "py314", "python=3.14", "pip"], check=True)
    (root / "usr/bin/python3").symlink_to("/opt/system/bin/python3.10")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    needed = project["project"]["dependencies"] + project["build-system"]["requires"]
    pip = root.parent / "py314/bin/python", "-m", "pip", "download", "-qq", "-c", LOCK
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
    mark_stack_executable(machine.root / "home/anna/.coeld-python/bin/python3.14")
    assert "MemoryDenyWriteExecute is off" in machine.run(*INSTALL)
    assert ask(machine) == answer


def deploy(machine: Machine, *options: str) -> str:
    variables = f"{OFFLINE} {OBJECTS} CONDA_PKGS_DIRS=/mamba/pkgs".split()
    return machine.run("env", *variables, "/zip/scripts/deploy", *options, "orin")


@pytest.fixture(scope="module")
def deployed(machine: Machine) -> str:
    """Deploy a source ZIP. This `ssh` stays on the machine, which also serves micromamba."""
    machine.run("coeld", "service", "remove", "--purge")
    root = machine.root
    subprocess.run(["git", "-C", ROOT, "archive", "-o", root / "source.zip", "HEAD"], check=True)
    shutil.unpack_archive(root / "source.zip", root / "zip")
    steps, ssh = root / "zip/scripts/deploy_host.py", root / "usr/local/bin/ssh"
    steps.write_text(re.sub(r'https://github[^"]+', "http://127.0.0.1:8099", steps.read_text()))
    ssh.write_text('#!/bin/sh\nfor last; do :; done; exec /bin/sh -c "$last"\n')
    for program in ssh, root / "zip/scripts/deploy":
        program.chmod(0o755)
    assert machine.run("sh", "-c", "command -v curl || command -v wget || command -v git") == ""
    assert "Agree in a terminal" in deploy(machine)
    assert "Python could not be fetched" in deploy(machine, "--yes")
    shutil.copy(MICROMAMBA, root / f"srv/micromamba-linux-{platform.machine().replace('x86_', '')}")
    machine.run("systemd-run", "python3", "-m", "http.server", "-b127.0.0.1", "-d/srv", "8099")
    until(lambda: not machine.run("bash", "-c", ": </dev/tcp/127.0.0.1/8099"), poll_s=1)
    return deploy(machine, "--yes")


def test_deploy_fetches_a_newer_python_and_goes_on(machine: Machine, deployed: str) -> None:
    assert "orin: unavailable: No model is installed." in deployed, deployed
    machine.run("usermod", "-aG", "coeld", "anna")
    machine.run("coeld", "model", "add", "/tiny.gguf")
    assert ask(machine)
    assert machine.run("readlink", f"/proc/{shown(machine, 'MainPID')}/exe").startswith(HOME)
    assert machine.run("python3", "--version").startswith("Python 3.10.")
    again = deploy(machine)
    assert ("orin: ready" in again, "Fetching" in again, "Switching" in again) == (1, 0, 0), again


def add_cuda_wheel(folder: Path) -> Path:
    """Publish the CPU build under the CUDA build's name, with a mark in a file that both have."""
    (source,) = folder.glob("onnxruntime-*.whl")
    target = folder / source.name.replace("onnxruntime", "onnxruntime_gpu")
    with ZipFile(source) as before, ZipFile(target, "w") as after:
        for name in before.namelist():
            data = before.read(name)
            if name.endswith("/METADATA"):
                data = data.replace(b"Name: onnxruntime", b"Name: onnxruntime-gpu")
            elif name.endswith("/RECORD"):
                data = data.replace(b"onnxruntime-", b"onnxruntime_gpu-")
            elif name == "onnxruntime/__init__.py":
                data += b"\nBUILD = 'CUDA'\n"
            after.writestr(name.replace("onnxruntime-", "onnxruntime_gpu-"), data)
    return target


def test_upgrades_keep_the_cuda_build(machine: Machine, deployed: str) -> None:
    def python(words: str) -> str:
        launcher = (machine.root / HOME[1:] / "coeld").read_text()
        (program,) = re.findall("(?m)^python=(.+)", launcher)
        return machine.run("sh", "-c", f"{OFFLINE} {program} {words}")

    def has_cuda() -> bool:
        return python("-c 'import onnxruntime; print(onnxruntime.BUILD)'").endswith("CUDA")

    cuda = add_cuda_wheel(machine.root / "wheels")
    python("-m pip uninstall -y onnxruntime")
    python("-m pip install onnxruntime-gpu")
    assert has_cuda()
    (built,) = machine.root.glob(f"{HOME[1:]}/wheels/*/*.whl")
    newer = f"/{next_wheel(built, machine.root, '99', {}).name}"
    said = deploy(machine, f"--wheel={newer}")
    assert (machine.run("coeld", "--version"), has_cuda()) == ("coeld 99", True), said

    python(f"-m pip install {newer}")  # as in an upgrade by hand
    assert not has_cuda()
    cuda.unlink()
    assert "cannot be installed again" in python("-m coeld service install --gpu auto")
    assert "Error" not in python("-c 'from onnxruntime import InferenceSession'")
    add_cuda_wheel(machine.root / "wheels")
    said = python("-m coeld service install --gpu auto")
    assert has_cuda(), said
