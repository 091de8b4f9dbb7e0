"""`coeld doctor --report` describes the device, and holds no key, token, password or prompt."""

import logging
import platform
import secrets
from pathlib import Path

import pytest

from coeld import __version__
from coeld.agent.api.server.keys import PREFIX
from coeld.host.logs import LineFormatter
from coeld.store.store import Store
from coeld.trust.join_token import new_token
from coeld.ui.cli import main
from coeld.ui.report import LOG_LINES
from lab.daemons.agents import Daemon, serving
from lab.models.importing import import_file

PROMPT, PASSWORD = "my diagnosis", "correct-horse"


def report(folder: Path, *words: object) -> str:
    main(["doctor", "--report", str(folder / "report.md"), *map(str, words)])
    return (folder / "report.md").read_text()


def log_with(planted: list[str], journal: bool) -> str:
    try:
        raise ValueError(f"{PROMPT}\n{PROMPT}")
    except ValueError as exc:
        records = [{"msg": "a bug in coeld", "exc_info": (ValueError, exc, exc.__traceback__)}]
    records.append({"msg": f"tiny: failed after 3 s, while waiting: {PROMPT}"})
    records.append({"msg": f"asyncio: Executing <Task result={PROMPT}>"})
    records += ({"msg": f"it has leaked {secret} here"} for secret in planted)
    made = (logging.makeLogRecord(r | {"name": "coeld", "levelname": "ERROR"}) for r in records)
    text = "\n".join(map(LineFormatter(journal).format, made))
    return text.replace("<3>", "2027-01-01T10:00:00+0000 pi1 coeld[71]: ")


@pytest.mark.parametrize("journal", [False, True])
def test_without_a_daemon_it_has_the_machine_and_no_planted_secret(tmp_path, journal) -> None:
    tokens = [new_token(0, 60, True).text for _ in range(2)]
    planted = [*tokens, PREFIX + secrets.token_urlsafe(32), secrets.token_hex(32), PASSWORD]
    (log := tmp_path / "log").write_text(log_with(planted, journal))
    (config := tmp_path / "agent.toml").write_text(
        f'device = {{state_dir = "{tmp_path}/state", store_dir = "{tmp_path}/store"}}\n'
        f'api.socket = "{tmp_path}/none"\nengine.threads = 3\n'
        f'swarm = {{token = "{tokens[0]}", brokers = ["mqtts://me:{PASSWORD}@localhost"]}}\n'
    )
    text = report(tmp_path, "--config", config, "--log", log)
    assert [secret for secret in (*planted, PROMPT) if secret in text] == []
    assert text.count("it has leaked [removed] here") == len(planted)
    for wanted in __version__, platform.release(), "engine.threads = 3", "does not answer":
        assert wanted in text
    assert "in log_with" in text
    assert "ValueError" in text
    assert "engine.requests_max" not in text


def test_wrong_settings_and_a_missing_log_are_reported(tmp_path) -> None:
    (config := tmp_path / "agent.toml").write_text(f'swarm.brokers = "mqt://me:{PASSWORD}@x"')
    text = report(tmp_path, "--config", config, "--log", tmp_path / "none")
    assert "configuration: wrong" in text
    assert "It cannot be read" in text
    assert PASSWORD not in text


@pytest.mark.swarm
def test_a_daemon_adds_its_layout_and_speeds_but_not_its_prompts(tiny_gguf, tmp_path) -> None:
    import_file(store := Store(tmp_path / "store"), tiny_gguf, "tiny")
    device = Daemon(tmp_path / "attic", store.root, memory={"budget_mb": 100}).start()
    try:
        device.wait(serving)
        body = {"prompt": PROMPT, "max_tokens": 16, "ignore_eos": True}
        assert device.request("POST", "/v1/completions", body)[0] == 200
        device.wait(lambda _: "tiny: answered" in device.log)
        (log := tmp_path / "log").write_text(device.log)
        text = report(tmp_path, "--socket", device.socket, "--log", log)
    finally:
        device.kill()
    for wanted in "decodes at", "layout 1", "ms predicted", "ms measured", "tiny: answered":
        assert wanted in text
    assert PROMPT not in text


def test_warnings_and_events_outlast_many_answers_and_stay_inside_their_fence(tmp_path) -> None:
    early = ["WARNING the card of I <3 Pi is full", "INFO a new layout for ``` \x1b[31m"]
    lines = [*early, *(f"INFO tiny: answered in {n} s" for n in range(3 * LOG_LINES))]
    (log := tmp_path / "log").write_text("".join(f"2027-01-01 10:00:00 {x}\n" for x in lines))
    text = report(tmp_path, "--socket", tmp_path / "none", "--log", log)
    fence, *found, end = text.partition("## Recent log\n\n")[2].splitlines()
    assert (fence, end, len(found)) == ("````", "````", LOG_LINES)
    assert [line[20:] for line in (*found[:2], found[-1])] == [
        early[0],
        early[1].replace("\x1b", "\\x1b"),
        lines[-1],
    ]
