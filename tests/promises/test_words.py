"""What people have written into scripts and files for coeld keeps its meaning: commands, flags,
exit statuses, `--json`, keys of agent.toml, units. The data beside this file is the least there
must be: more may be added, nothing may go.
"""

import argparse
import json
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from coeld.errors import ConfigError
from coeld.settings.config import load, parse
from coeld.store.store import Store
from coeld.ui.cli import main, parser_for
from lab.models.importing import linked
from tests.harness.json_keys import keys_of, missing
from tests.harness.recorded.client import outcome_of
from tests.harness.recorded.recordings import unlisted_losses
from tests.harness.recorded.scene import run_name, write_run_files

HERE = Path(__file__).parent
UNITS = HERE.parents[1] / "systemd"


def read(name: str) -> Any:
    return json.loads((HERE / name).read_text())


@pytest.mark.parametrize(("command", "promised"), read("commands.json").items())
def test_commands_take_what_they_took(command: str, promised: dict[str, Any]) -> None:
    parser = parser_for(command.split())
    for word in command.split():
        (choices,) = [a for a in parser._actions if isinstance(a, argparse._SubParsersAction)]
        parser = choices.choices[word]
    actions = [a for a in parser._actions if not isinstance(a, argparse._SubParsersAction)]
    assert [a.dest for a in actions if not a.option_strings] == promised["arguments"]
    options = {name: action for action in actions for name in action.option_strings}
    for name, rules in promised["options"].items():
        found = options[name]
        assert (found.nargs == 0) == (rules == "flag"), name
        if rules != "flag":
            assert set(rules.get("choices", ())) <= set(found.choices or ()), name
            assert name == "--threads" or found.default == rules["default"], name


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory, tiny_gguf: Path, tiny_store: Store) -> Path:
    """Where the runs below begin: a model, its file, a text, a configuration with a mistake."""
    place = tmp_path_factory.mktemp("runs")
    write_run_files(place, tiny_gguf)
    linked(tiny_store, place / "store")
    return place


@pytest.mark.parametrize("promised", read("runs.json"), ids=lambda promised: promised["run"])
def test_runs_end_as_they_did(
    folder: Path,
    promised: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("COELD_STORE", str(folder / "store"))
    monkeypatch.chdir(folder)
    words = promised["run"].split()
    if "--threads" in words:  # ONNX Runtime takes that number once in a process
        command = [sys.executable, "-m", "coeld", *words]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        status, output = done.returncode, done.stdout
    else:
        try:
            status = main(words)
        except SystemExit as exc:
            status = exc.code
        output = capsys.readouterr().out
    assert status == promised["status"]
    if "keys" in promised:
        assert not missing(promised["keys"], keys_of(json.loads(output)))
    assert unlisted_losses({run_name(promised): outcome_of(words, status, output)}) == []


@pytest.mark.parametrize(("key", "promised"), read("configuration.json").items())
def test_keys_of_the_configuration_keep_type_default_and_range(
    key: str, promised: dict[str, Any]
) -> None:
    section, name = key.split(".")

    def configured(value: Any) -> Any:
        other = "heartbeat_ms = 50\n" if name in ("silence_ms", "suspicion_ms") else ""
        text = f"[{section}]\n{other}{name} = {json.dumps(value)}"
        return getattr(getattr(parse(text), section), name)

    default = getattr(getattr(parse(""), section), name)
    assert type(default).__name__ == promised["type"]
    assert default == (tuple(promised["default"]) if default == () else promised["default"])
    low, high = promised.get("range", (None, None))
    if low is not None and name != "heartbeat_ms":
        assert (configured(low), configured(high)) == (low, high)
        for beyond in (low - 1, high + 1):
            with pytest.raises(ConfigError, match=key):
                configured(beyond)
    for choice in promised.get("allowed", ()):
        assert configured(choice) == choice


@pytest.mark.parametrize("name", ["agent.toml", "agent_changed.toml"])
def test_a_file_of_the_first_version_says_what_it_said(name: str) -> None:
    config = load(HERE / name)
    for section, values in tomllib.loads((HERE / name).read_text()).items():
        for key, value in values.items():
            found = getattr(getattr(config, section), key)
            assert found == (tuple(value) if isinstance(value, list) else value), key


def test_units_keep_their_names_and_directives() -> None:
    for unit, lines in read("units.json").items():
        assert set(lines) <= set((UNITS / unit).read_text().splitlines()), unit
