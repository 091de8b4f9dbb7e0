"""Each way to install ends in the same answer. They need the package index, and their tools."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.installing.first_answer import first_answer
from lab.installing.machine import ROOT, wheel

pytestmark = [pytest.mark.slow, pytest.mark.swarm]
WAYS = {
    "oldest": "python3.11 -m venv . && CC=false bin/pip install $WHEEL",
    "newest": "python3.14 -m venv . && CC=false bin/pip install $WHEEL",
    "git": "python3 -m venv . && bin/pip install git+$REPOSITORY",
    "pipx": "pipx install $WHEEL",
    "uv": "uv tool install $WHEEL",
}


@pytest.fixture(scope="module")
def answer(tiny_store: Store) -> str:
    return first_answer(driver.COELD, tiny_store.root)


@pytest.mark.parametrize("way", WAYS)
def test_what_was_installed_imports_a_model_and_answers(
    tmp_path: Path, tiny_gguf: Path, answer: str, way: str
) -> None:
    if not shutil.which(tool := WAYS[way].split()[0]):
        pytest.skip(f"{tool} is not installed")
    reported = os.environ | {"WHEEL": str(wheel()), "REPOSITORY": ROOT.as_uri()}
    reported |= dict.fromkeys(("PIPX_HOME", "PIPX_MAN_DIR", "UV_TOOL_DIR"), str(tmp_path / "tools"))
    reported |= dict.fromkeys(("PIPX_BIN_DIR", "UV_TOOL_BIN_DIR"), str(tmp_path / "bin"))
    if way == "git":  # another Python has other compiler flags, and would build the kernels again
        reported["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-c", WAYS[way]], cwd=tmp_path, env=reported, check=True)
    coeld, store = tmp_path / "bin/coeld", tmp_path / "store"
    subprocess.run([coeld, "model", "add", tiny_gguf, "--store", store], check=True)
    assert first_answer(coeld, store) == answer
    assert answer.strip()


def test_without_a_compiler_a_source_install_says_so_in_a_sentence(tmp_path: Path) -> None:
    pip = sys.executable, "-m", "pip", "install", "--no-deps", "--target", tmp_path, ROOT
    done = subprocess.run(pip, env=os.environ | {"CC": "no-cc"}, capture_output=True, text=True)
    assert "takes a C compiler" in done.stderr
    assert "[1 lines of output]" in done.stderr
