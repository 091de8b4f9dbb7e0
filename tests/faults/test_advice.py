"""An owner pastes each kind of advice as it is printed, and gets what it promised."""

import ast
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coeld.errors import ConfigError
from coeld.settings.config import parse
from coeld.store.store import Store
from coeld.ui.cli import COMMANDS, main
from lab.daemons.agents import Daemon, running, serving
from lab.daemons.several_models import coeld, streaming, swarm_of
from lab.models.importing import linked
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

ROOT = Path(__file__).parents[2]
DEPLOYED = (ROOT / "deploy/agent.toml").read_text()
Captured = pytest.CaptureFixture[str]


def paste(command: str) -> None:
    program, *words = shlex.split(command)
    assert program == "coeld"
    coeld(*words)


def written(advice: str, text: str = DEPLOYED) -> str:
    """Returns a configuration to which the setting in `advice` was added as it says."""
    line, section = re.search(r"`(.+?)` under (\[\w+\])", advice).groups()
    text += "" if section in text else f"\n{section}\n"
    return text.replace(section, f"{section}\n{line}")


def refusal(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse(text)
    return str(caught.value)


def messages(tree: ast.AST) -> Iterator[str]:
    """Yields a module's strings without its docstrings, with X for each formatted value."""
    if isinstance(tree, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "X" for part in tree.values)
    elif isinstance(tree, ast.Constant):
        yield str(tree.value)
    elif not (isinstance(tree, ast.Expr) and isinstance(tree.value, ast.Constant)):
        for child in ast.iter_child_nodes(tree):
            yield from messages(child)


def test_no_punctuation_sticks_to_a_command_that_an_owner_may_paste() -> None:
    command = rf"(?<!does )\bcoeld ({'|'.join(COMMANDS)})\b[^\n]*?[.,;](\s|$)"
    found = [
        f"{path}: {text}"
        for path in (ROOT / "coeld").rglob("*.py")
        for text in messages(ast.parse(path.read_text("utf-8")))
        if re.search(command, re.sub("`.*?`", "", text))
    ]
    assert found == []


@pytest.mark.parametrize("section", ["engine", "swarm"])
def test_a_full_name_inside_a_section_gets_the_line_to_write(section: str) -> None:
    advice = refusal(f"[{section}]\nengine.context_tokens = 57216")
    assert "line 2" in advice
    assert parse(written(advice)).engine.context_tokens == 57216


@pytest.mark.parametrize("number", ["57,216", "57 216", "1'000'000"])
def test_a_number_with_separators_gets_the_number_to_write(number: str) -> None:
    digits = re.search(r"write (\d+)\.", refusal(f"[engine]\ncontext_tokens = {number}"))[1]
    assert digits == re.sub(r"\D", "", number)


def test_the_budget_that_a_plan_advises_makes_the_model_fit(capsys: Captured) -> None:
    plan = "plan", "--model", "smollm2-135m-instruct", "--devices", "raspberry-pi-5-4gb"
    assert main([*plan, "--budget-mb", "10"]) == 3
    budget_mb = parse(written(capsys.readouterr().out)).memory.budget_mb
    coeld(*plan, "--budget-mb", budget_mb)
    assert capsys.readouterr().err == ""
    coeld(*plan, "--budget-mb", 22_000)
    assert "less than its budget of 22,000 MB" in capsys.readouterr().err


def test_a_plan_names_the_hardware_that_it_does_not_use(capsys: Captured) -> None:
    coeld("plan", "--model", "smollm2-135m-instruct", "--devices", "jetson-orin-nx,raspberry-pi-4")
    summary = capsys.readouterr().out.partition("These are estimates")[0]
    assert "No share of the work goes to raspberry-pi-4." in summary
    assert "not the GPU of jetson-orin-nx." in summary
    assert "--split" not in summary


def test_a_typo_stops_what_would_change_a_store(tmp_path, tiny_gguf, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("COELD_STORE", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "card"))
    config = f'[device]\nstore_dir = "{tmp_path}/ssd"\n[engine]\ncontext_token = 8192'
    Path("agent.toml").write_text(config)
    for words in ("add", str(tiny_gguf)), ("cp", "tiny", "other"), ("rm", "tiny"):
        assert main(["model", *words]) != 0
        meant = re.search(r"Did you mean engine\.(\w+)\?", capsys.readouterr().err)[1]
    assert not (tmp_path / "card").exists()
    Path("agent.toml").write_text(config.replace("context_token", meant))
    coeld("model", "add", tiny_gguf, "--name", "tiny")
    assert Store(tmp_path / "ssd").names() == ["tiny"]
    assert "expert" not in capsys.readouterr().out.replace(str(tmp_path), "")


@pytest.mark.swarm
@pytest.mark.slow
def test_the_command_of_a_verdict_installs_the_model(tmp_path: Path, tiny_gguf: Path) -> None:
    device = Daemon(tmp_path / "pi", tmp_path / "my models", memory={"budget_mb": 100})
    device.set(model={"name": "mine"}, engine={"threads": 1})
    with running(device):
        command = device.wait(lambda status: status["verdict"]["command"])["verdict"]["command"]
        paste(command.replace("SOURCE", shlex.quote(str(tiny_gguf))))
        device.wait(serving)


@pytest.mark.swarm
@pytest.mark.slow
def test_rm_names_the_command_that_removes_a_model_everywhere(tmp_path, tiny_store, capsys) -> None:
    stores = [linked(tiny_store, tmp_path / name) for name in "ab"]
    with swarm_of(tmp_path, [s.root for s in stores], memory={"budget_mb": 100}) as devices:
        devices[0].wait(lambda status: serving(status) and status["models"][0]["devices"][1:])
        capsys.readouterr()
        coeld("model", "rm", "tiny", "--config", devices[0].config)
        notice, command = capsys.readouterr().err.splitlines()
        assert "fetches it again" in notice
        paste(command)
        devices[0].wait(lambda status: not (status["models"] or stores[1].names()))
        assert stores[0].names() == []


@pytest.mark.swarm
def test_the_first_invitation_waits_for_a_running_answer(tmp_path: Path) -> None:
    install(tmp_path / "store")
    device = Device(tmp_path / "one", tmp_path / "store", network={"host": "localhost"})
    command = sys.executable, "-m", "coeld", "invite", "--config", device.config
    with running(device):
        device.wait(serving)
        with streaming(device, "/v1/completions", {"prompt": "silent", "stream": True}):
            pipe = subprocess.PIPE
            invite = subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True)
            assert "waiting for answers" in invite.stderr.readline()
            assert not device.status()["network"]["encrypted"]
        out, err = invite.communicate(timeout=60)
        assert ("coeld join" in out, "mDNS" in out, "restarts" in err) == (True, True, True)
        device.wait(lambda status: status["network"]["encrypted"])


@pytest.mark.swarm
def test_answers_of_a_few_tokens_are_not_shown_as_the_measured_speed(tmp_path, tiny_store) -> None:
    device = Daemon(tmp_path / "pi", tiny_store.root, memory={"budget_mb": 100})
    with running(device):
        device.wait(serving)
        ask = {"prompt": "hello", "ignore_eos": True}
        assert device.request("POST", "/v1/completions", ask | {"max_tokens": 3})[0] == 200
        engine = device.wait(lambda status: status["engine"]["stats"]["token_us"])["engine"]
        assert engine["token"]["measured_us"] is None
        assert device.request("POST", "/v1/completions", ask | {"max_tokens": 24})[0] == 200
        device.wait(lambda status: status["engine"]["token"]["measured_us"])
