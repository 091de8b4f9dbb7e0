"""`coeld chat` and `coeld status --watch` as a person has them: in a terminal, with keys."""

import json
import re
import signal
import stat
from contextlib import nullcontext
from pathlib import Path

import pytest

from coeld.errors import CoeldError
from coeld.ui.cli import main
from coeld.ui.commands.ask import show
from tests.fakes.agents import Device
from tests.harness.terminal import Terminal

pytestmark = pytest.mark.swarm
UP = "\x1b[A"


def chat(device: Device, home: Path) -> Terminal:
    terminal = Terminal("chat", "--socket", str(device.socket), XDG_STATE_HOME=str(home))
    terminal.until("> ")
    return terminal


def asked(terminal: Terminal) -> list[str]:
    """All that the model was told, from now on as its answer to `echo`."""
    terminal.type("echo\r")
    terminal.until("{")
    shown = re.sub(r"\s*[\r\n]+", "", "{" + terminal.until("}\r\n")) + "}"
    return [message["content"] for message in json.loads(shown)["messages"]]


def test_a_conversation_outlives_ctrl_c_and_pasted_lines_are_one_message(
    device: Device, tmp_path: Path
) -> None:
    first = chat(device, tmp_path)
    first.type("\x1b[200~one\rtwo\rthree\x1b[201~")
    first.type("\r")
    first.until("you said: one two three")
    first.until("> ")
    first.type("not sent")
    first.until("not sent")
    first.interrupt()
    first.until("(Ctrl-D or /exit ends)")
    first.until("> ")
    assert asked(first)[::2] == ["one\ntwo\nthree", "echo"]
    first.until("> ")
    first.type("/clear\r")
    first.until("> ")
    assert asked(first) == ["echo"]
    first.until("> ")
    first.type("/help\r")
    first.until("earlier messages")
    first.type("exit\r")
    assert first.ends() == 0

    history = tmp_path / "coeld/chat_history"
    assert stat.S_IMODE(history.stat().st_mode) == 0o600
    second = chat(device, tmp_path)
    second.type(UP * 6 + "\r")  # exit, /help, echo, /clear, echo, the first message
    second.until("you said: one two three")
    second.until("> ")
    second.type("\x04")
    assert second.ends() == 0


def test_lines_that_come_at_once_are_one_message_without_bracketed_paste(
    device: Device, tmp_path: Path
) -> None:
    terminal = chat(device, tmp_path)
    terminal.type("one\rtwo\rthree\r")
    terminal.until("you said: one two three")
    terminal.until("> ")
    terminal.type("/quit\r")
    assert terminal.ends() == 0


def test_the_swarm_is_watched_until_ctrl_c_and_the_terminal_is_as_before(device: Device) -> None:
    words = ("status", "--watch", "--socket", str(device.socket))
    terminal = Terminal(*words, columns=60)
    entered, left = "\x1b[?1049h", "\x1b[?1049l"
    terminal.until(entered)
    for _ in range(2):  # looks
        terminal.until("no answers under way here")
        terminal.until("one ")
    terminal.type("\x03")
    assert terminal.ends() == 0
    assert terminal.seen.rindex(left) > terminal.seen.rfind("one ")
    assert "Traceback" not in terminal.seen


def test_watching_needs_a_terminal(device: Device, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", "--watch", "--socket", str(device.socket)]) == 1
    assert "coeld status --json" in capsys.readouterr().err


def test_thinking_is_switched_by_option_and_in_a_chat(
    device: Device, tmp_path: Path, capsys
) -> None:
    for option, effort in ("--think", "medium"), ("--no-think", "none"):
        assert main(["ask", "--socket", str(device.socket), option, "echo"]) == 0
        assert json.loads(capsys.readouterr().out)["effort"] == effort
    assert (
        main(["ask", "--socket", str(device.socket), "--think", "--reasoning-budget=9", "echo"])
        == 0
    )
    asked = json.loads(capsys.readouterr().out)
    assert (asked["reasoning_budget_tokens"], asked["effort_is_named"]) == (9, False)
    terminal = chat(device, tmp_path)
    terminal.type("/think 7\r")
    terminal.until("for at most 7 tokens.")
    terminal.until("> ")
    terminal.type("/nothink\r")
    terminal.until("Thinking is off.")
    terminal.until("> ")
    terminal.type("echo\r")
    shown = re.sub(r"\s+", "", terminal.until("}\r\n"))
    assert all(part in shown for part in ('"effort":"none"', '"reasoning_budget_tokens":7'))
    terminal.until("> ")
    terminal.type("\x04")
    assert terminal.ends() == 0


@pytest.mark.parametrize("answer", ["", "Yes"])
def test_an_answer_that_was_cut_while_thinking_is_an_error(capsys, answer: str) -> None:
    steps = ({"reasoning_content": "Hm."}, None), ({"content": answer}, None), ({}, "length")
    chunks = [{"choices": [{"delta": delta, "finish_reason": reason}]} for delta, reason in steps]
    with nullcontext() if answer else pytest.raises(CoeldError, match="--no-think"):
        show(iter(chunks), [], None)
    assert capsys.readouterr().out == f"{answer}\n"


def test_an_answer_cannot_control_the_terminal(device: Device) -> None:
    terminal = Terminal("ask", "--socket", str(device.socket), "\x1b[2Jred\x07")
    terminal.until(r"you said: \x1b[2Jred\x07")
    assert terminal.ends() == 0


def test_the_auction_is_explained_and_logged(device: Device, capsys) -> None:
    asked = ["auction", "--socket", str(device.socket)]
    assert main(asked) == 0
    assert re.search(r"(?s)Round 1 for tiny .*100 %.*won: all on one", capsys.readouterr().out)
    assert main([*asked, "--json", "--model", "tiny"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["names"][found["round"]["bids"][0]["bidder"]] == "one"
    assert main([*asked, "--model", "biscuit"]) == 1
    assert "biscuit" in capsys.readouterr().err
    assert device.log.count("auction for tiny: one won") == 1


def test_gossip_shows_the_latest_records_and_then_follows(device: Device, capsys) -> None:
    socket = "--socket", str(device.socket)
    assert main(["gossip", "--once", "--json", *socket]) == 0
    assert json.loads(capsys.readouterr().out)["records"][0]["installed"] == ["tiny"]
    terminal = Terminal("gossip", "--all", *socket)
    terminal.until("one  memory     offers 1 MB")
    terminal.until("one  heartbeat  number")
    terminal.interrupt()
    assert terminal.ends() == -signal.SIGINT


def test_a_request_is_in_the_status_while_it_runs_and_then_in_the_log(device: Device) -> None:
    terminal = Terminal("ask", "--socket", str(device.socket), "confidential", "silent")
    status = device.wait(lambda status: any(one["prompt_tokens"] for one in status["requests"]))
    assert [(one["state"], one["prompt_tokens"]) for one in status["requests"]] == [("waiting", 7)]
    terminal.interrupt()
    terminal.ends()
    device.wait(lambda status: not status["requests"])
    assert "cancelled after" in device.log.splitlines()[-1]
    assert "confidential" not in device.log


@pytest.mark.parametrize("locale", ["C", pytest.param("xx_XX.UTF-8", marks=pytest.mark.slow)])
def test_any_language_can_be_typed_and_edited_without_a_locale(
    device: Device, tmp_path: Path, locale: str
) -> None:
    words = ("chat", "--socket", str(device.socket))
    terminal = Terminal(*words, XDG_STATE_HOME=str(tmp_path), LC_ALL=locale)
    terminal.until("> ")
    terminal.type("Grüßeü\x7f\r")  # with a backspace
    terminal.until("you said")
    terminal.until("> ")
    assert asked(terminal)[0] == "Grüße"
    terminal.type("/quit\r")
    assert terminal.ends() == 0


def test_commands_are_not_sent_to_the_model(device: Device, tmp_path: Path) -> None:
    terminal = chat(device, tmp_path)
    terminal.type("/model\r")
    terminal.until("Installed: ")
    name = terminal.until(".\r\n")
    for line, reply in [
        ("/?", "earlier messages"),
        ("/model biscuit", "coeld: "),
        (f"/model {name}", f"The chat uses {name}."),
        ("/set parameter seed 1", "write /set system TEXT or"),
        ("/set parameter temperature 0.5", "The temperature is 0.5."),
        ("/set temperature hot", "from 0 to 2"),
    ]:
        terminal.until("> ")
        terminal.type(f"{line}\r")
        terminal.until(reply)
    terminal.until("> ")
    assert asked(terminal) == ["echo"]
    terminal.until("> ")
    terminal.type("/set system Be brief.\r")
    terminal.until("is set.")
    terminal.until("> ")
    assert asked(terminal)[:2] == ["Be brief.", "echo"]
    terminal.until("> ")
    terminal.type("/bye\r")
    assert terminal.ends() == 0
