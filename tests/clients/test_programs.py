"""What people build with, each at its quick start, as a program of its own."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from coeld.store.store import Store

pytestmark = [pytest.mark.model, pytest.mark.swarm, pytest.mark.slow]
PROGRAMS = Path(__file__).parent / "programs"


@pytest.mark.parametrize(
    ("name", "package"),
    [
        ("with_langchain", "langchain_openai"),
        ("with_langchain_ollama", "langchain_ollama"),
        ("with_litellm", "litellm"),
        ("with_agents", "agents"),
    ],
)
def test_a_program_does_what_its_quick_start_shows(url: str, name: str, package: str) -> None:
    if find_spec(package) is None:
        pytest.skip("the group `clients` is not installed")
    command = [sys.executable, str(PROGRAMS / f"{name}.py"), url, "smollm2-135m-instruct"]
    environment = os.environ | {"LITELLM_LOCAL_MODEL_COST_MAP": "True"}  # else it asks the internet
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_a_client_of_llamacpp_gets_its_whole_text_from_a_swarm_that_loses_a_device(
    granite_store: Store, tmp_path: Path
) -> None:
    if find_spec("llamacpp_client") is None:
        pytest.skip("the group `clients` is not installed")
    module = "tests.clients.programs.with_llamacpp_client"
    command = ["unshare", "-n", sys.executable, "-m", module, str(tmp_path)]
    environment = os.environ | {"COELD_STORE": str(granite_store.root)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
