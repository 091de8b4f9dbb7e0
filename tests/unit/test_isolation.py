"""Neither a test nor a process that it starts sees the developer's own coeld."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coeld.host import places, sandbox
from coeld.settings import config
from coeld.store import store
from lab.isolation import isolated, sitecustomize

FIND = """
from coeld.host import places
from coeld.settings import config
from coeld.store import store
found = config.load(None)
print(found == config.Config(), places.places(found).state_dir, places.client_socket(found))
print(places.SERVICE_SOCKET, store.SERVICE_STATE, config.SYSTEM_VARIABLES, config.SEARCHED[1])
"""


def test_this_process_has_its_own_state_and_no_service() -> None:
    assert places.places(config.Config()).state_dir.parent.name.startswith("coeld-tests-")
    paths = places.SERVICE_SOCKET, store.SERVICE_STATE, sandbox.SERVICE_STATE, config.SYSTEM_FILE
    assert all(path.is_relative_to(sitecustomize.NOWHERE) for path in paths)


def test_a_child_process_finds_nothing_of_the_developers(tmp_path: Path) -> None:
    names = "HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR", "STATE_DIRECTORY", "RUNTIME_DIRECTORY"
    own = os.environ | dict.fromkeys(names, str(tmp_path / "own"))
    own |= {"COELD_DEVICE_NAME": "laptop", "PYTHONPATH": ""}
    env = isolated(own, tmp_path)
    output = subprocess.check_output([sys.executable, "-c", FIND], env=env, text=True)
    has_defaults, state, socket, *of_service = output.split()
    assert (has_defaults, state, socket) == ("True", f"{tmp_path}/coeld", f"{state}/coeld.sock")
    assert all(path.startswith("/nonexistent/") for path in of_service)


def test_the_caches_and_the_store_of_the_scripts_are_kept(tmp_path: Path) -> None:
    kept = dict.fromkeys(("HOME", "HF_HOME", "COELD_BUILD_CACHE", "COELD_STORE"), "/kept")
    assert isolated(kept, tmp_path).items() >= kept.items()


def test_only_the_checkouts_own_agent_toml_is_hidden(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "agent.toml").write_text('[device]\nname = "laptop"\n')
    monkeypatch.chdir(tmp_path)
    assert config.load(None).device.name == "laptop"
    monkeypatch.setattr(sitecustomize, "CHECKOUT", tmp_path)
    assert config.load(None) == config.Config()
