"""What scripts rely on: exit codes, errors in words, JSON, and finding the daemon."""

import json
import os
import shlex
import stat
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from coeld.host.places import client_socket
from coeld.planning.fleet import profiles
from coeld.settings.config import load
from coeld.ui.cli import COMMANDS, main
from lab.daemons.agents import running, serving
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

pytestmark = pytest.mark.swarm
Command = Callable[..., tuple[int, str, str]]
(CLOSED_PORT,) = free_ports(1)
REFUSALS = {
    "ask hi --model absent": "absent",
    "ask hi --temperature 9": "temperature",
    "ask fail": "It broke half way",
    "ask one two --format json --max-tokens 1": "JSON is incomplete",
    "run tiny uncovered --wait 0": "12345 bytes",
    "run tiny -": "The question is empty",
    "run smolm2 hi": "(similar: smollm2-135m-instruct",
    "model add llama3": "(similar: llama-3.2-3b-instruct)",
    "model rm absent --everywhere": "absent",
    "key remove absent": "absent",
    "key add ''": "name",
    "invite --revoke absent": "swarm",
    "join nonsense --at localhost": "code",
    "leave": "no swarm",
    "remove absent": "swarm",
    "auction --model absent": "absent",
}
CLIENTS = (
    "run tiny hi", "ask hi", "chat", "model rm tiny --everywhere", "key add x", "key list",
    "key remove x", "pause", "resume", "invite", "invite --list", "invite --token",
    f"join code --at 127.0.0.1:{CLOSED_PORT}", "leave", "remove x", "status", "status --json",
    "gossip", "auction", "doctor", "health", "plan --swarm", "bench --swarm",
)  # fmt: skip
WITHOUT_DAEMON = {"service", "up", "config", "eval", "sim"}


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    """It runs in a login session, which the commands below are not in."""
    folder = tmp_path_factory.mktemp("scripts")
    install(folder / "store")
    swarm = {"brokers": [f"mqtt://pi:Maple,7@127.0.0.1:{CLOSED_PORT}"], "brokers_only": False}
    one = Device(folder / "one", folder / "store", api={"socket": None}, swarm=swarm)
    one.prefix = "env", "-u", "RUNTIME_DIRECTORY", f"XDG_RUNTIME_DIR={folder}"
    one.socket = folder / "coeld/coeld.sock"
    with running(one):
        one.wait(serving)
        yield one
    assert "Maple" not in one.log


@pytest.fixture
def coeld(device: Device, tmp_path: Path, capsys, monkeypatch) -> Command:
    """An exception other than an exit, which would be a traceback, fails the test."""
    for name in "XDG_RUNTIME_DIR", "RUNTIME_DIRECTORY":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("COLUMNS", "80")
    assert client_socket(load(device.config)) == device.socket

    def run(line: str, stdin: str = "") -> tuple[int, str, str]:
        (tmp_path / "input").write_text(stdin)
        with (tmp_path / "input").open() as file:
            monkeypatch.setattr("sys.stdin", file)
            code = main([*shlex.split(line), "--config", str(device.config)])
        out, error = capsys.readouterr()
        assert "Maple" not in out + error
        return code, out, error

    return run


@pytest.mark.parametrize(("line", "words"), REFUSALS.items())
def test_a_refusal_is_a_sentence_and_status_1(coeld: Command, line: str, words: str) -> None:
    code, _, error = coeld(line)
    assert (code, "{" in error) == (1, False)
    assert words in error.splitlines()[-1]


@pytest.mark.parametrize("route", ["/v1/completions", "/api/chat", "/v1/messages", "/completion"])
def test_every_command_explains_an_error_in_any_of_the_daemons_formats(
    coeld: Command, device: Device, route: str, monkeypatch
) -> None:
    """Each request is replaced by one that the daemon refuses."""
    error = device.request("POST", route, b"[")[1]["error"]
    sentence = error if isinstance(error, str) else error["message"]
    send = HTTPConnection.request
    monkeypatch.setattr(HTTPConnection, "request", lambda to, *_: send(to, "POST", route, b"["))
    assert {line.split()[0] for line in CLIENTS} == COMMANDS.keys() - WITHOUT_DAEMON
    for line in CLIENTS:
        code, out, error = coeld(line)
        assert (code, f"{sentence}\n" in out + error) == (1, True), (line, error)


@pytest.mark.parametrize("first", ["fail", "/model absent", "/set temperature hot"])
def test_a_piped_chat_goes_on_after_an_error_and_then_fails(coeld: Command, first: str) -> None:
    code, out, _ = coeld("chat", f"{first}\nhello\n")
    assert (code, "you said: hello" in out) == (1, True)


def test_a_chat_without_a_daemon_shows_no_prompt(coeld: Command, tmp_path: Path) -> None:
    code, out, error = coeld(f"chat --socket {tmp_path}/none")
    assert (code, out, "no daemon answers" in error) == (1, "", True)


def test_a_job_with_its_own_runtime_directory_finds_the_daemon(
    device: Device, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    os.mknod(tmp_path / "coeld.sock", stat.S_IFSOCK | 0o600)  # as a crash leaves it
    assert client_socket(load(device.config)) == device.socket


def test_seed_and_schema_reach_the_engine(coeld: Command, tmp_path: Path) -> None:
    schema = {"enum": ["open", "shut"]}
    (tmp_path / "schema.json").write_text(json.dumps(schema), "utf-16")
    out = coeld(f"ask echo --seed 7 --format {tmp_path}/schema.json")[1]
    assert (json.loads(out)["seed"], "shut" in out) == (7, True)


@pytest.mark.parametrize("line", ["status", "status --verbose", "auction", "gossip --once"])
def test_tables_fit_80_columns(coeld: Command, line: str) -> None:
    code, out, _ = coeld(line)
    assert code == 0
    assert max(map(len, out.splitlines())) <= 80


def test_the_list_of_profiles_has_whole_names(coeld: Command) -> None:
    out = coeld("plan --list")[1]
    assert {*profiles()} <= {*out.split()}
    assert max(map(len, out.splitlines())) <= 80


def test_the_doctor_names_a_broker_without_its_password(coeld: Command, device: Device) -> None:
    device.wait(lambda status: "broker" in status["verdict"]["summary"])
    for line in "doctor", "status --json":
        assert f"127.0.0.1:{CLOSED_PORT}" in coeld(line)[1]


def test_one_device_is_not_offered_tensor_parallelism(coeld: Command) -> None:
    plan = json.loads(coeld("plan --model tiny --devices raspberry-pi-5 --json")[1])
    assert [change["what"] for change in plan["changes"]] == ["one more raspberry-pi-5"]
