"""Real daemons that are all needed meet bad requests, a broken model and dying engines."""

import os
import signal
from contextlib import contextmanager

import pytest

from lab.daemons import driver
from lab.daemons.engine_faults import CRASH_SEED, CRASH_TOKENS
from lab.daemons.group import Chat
from lab.waiting import until
from tests.harness.groups import running, tiny_store

pytestmark = pytest.mark.swarm
DEAD_END_GRAMMAR = {"grammar": 'root ::= "a" x\nx ::= x "b"'}
RULES = "".join(f'a{n}: a{n + 1} "x"\n' for n in range(20_000))
DEEP_GRAMMAR = {"grammar": f'start: a0\n{RULES}a20000: "a"'}
"""It would overflow llguidance's stack, and is refused before that."""
FATAL = {
    "sampler": {"seed": CRASH_SEED, "ignore_eos": True},
    "kernels": {"prompt": CRASH_TOKENS},
}


@contextmanager
def all_needed(store, folder, model: str, count: int, share: float):
    with running(store, folder, model, count, share) as devices:
        for device in devices:
            device.set(memory={"offload": False})
            device.start()
        driver.drain(devices)
        yield devices


def error_of(device, **fields) -> tuple[int, str]:
    body = {"prompt": "Hi", "max_tokens": 20} | fields
    status, reply = device.request("POST", "/v1/completions", body)
    return status, reply["error"]["code"]


def dead_end_schema(name: str) -> dict:
    schema = {"type": "object", "properties": {name: {"$ref": "#"}}, "required": [name]}
    return {
        "response_format": {"type": "json_schema", "json_schema": {"name": "n", "schema": schema}}
    }


def restarts(devices) -> int:
    return sum(device.status()["engine"]["restarts"] for device in devices)


def relapses_when_ready(devices) -> int:
    until(lambda: all(device.status()["verdict"]["state"] == "ready" for device in devices))
    return sum(member["relapses"] for member in devices[0].status()["node"]["members"])


def kill_engine(device) -> None:
    engine = device.status()["engine"]
    os.kill(engine["pid"], signal.SIGKILL)
    device.wait(lambda status: status["engine"]["restarts"] > engine["restarts"])


@pytest.mark.parametrize(
    ("count", "where"),
    [
        (2, "sampler"),
        pytest.param(2, "kernels", marks=pytest.mark.slow),
        pytest.param(1, "sampler", marks=pytest.mark.slow),
    ],
)
def test_a_request_that_crashes_engines_is_refused_and_blames_nobody(tmp_path, count, where):
    with all_needed(tiny_store(tmp_path), tmp_path, "tiny", count, 1.4 / count) as devices:
        expected = Chat(devices[0], "A story", 100).finish().text
        for device in devices:
            device.fault("crash")
            device.fault("slow")
        neighbour = Chat(devices[0], "A story", 100).until(3)
        assert error_of(devices[-1], **DEAD_END_GRAMMAR) == (400, "grammar_dead_end")
        assert error_of(devices[-1], **DEEP_GRAMMAR)[0] == 400
        assert not restarts(devices)
        for _ in range(3):
            assert error_of(devices[-1], **FATAL[where]) == (400, "fatal_request")
        assert neighbour.finish().text == expected
        assert relapses_when_ready(devices) == 0
        assert restarts(devices) == (2 * count if where == "kernels" else 2)


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_a_nan_bars_no_device_and_names_the_model_only_if_confirmed(tmp_path, count) -> None:
    with all_needed(tiny_store(tmp_path), tmp_path, "tiny", count, 1.4 / count) as devices:
        entry, other = devices[0], devices[-1]
        for device in devices:
            device.fault("nan")
        kill_engine(other)
        assert relapses_when_ready(devices) == 1, "its test has met the NaN"
        (chat := Chat(entry, "Hi", 4)).join()
        assert "NaN" in str(chat.error)
        assert ("tiny is broken" in str(chat.error)) == (count > 1)
        other.wait(lambda now: ("tiny is broken" in now["verdict"]["summary"]) == (count > 1))
        for device in devices:
            device.fault("nan", False)
        Chat(entry, "Hi", 4).finish()
        assert relapses_when_ready(devices) == 1


@pytest.mark.slow
def test_a_stop_ends_the_answers_that_wait_for_an_engine(tmp_path) -> None:
    with all_needed(tiny_store(tmp_path), tmp_path, "tiny", 1, 1.4) as (device,):
        device.fault("slow")
        chat = Chat(device, "A story", 1000).until(3)
        kill_engine(device)
        device.stop()
        chat.join()
        assert chat.error
        assert "Traceback" not in device.log


@pytest.mark.slow
@pytest.mark.full
def test_granite_outlives_dead_end_schemas_and_three_kills(granite_store, tmp_path) -> None:
    with all_needed(granite_store, tmp_path, driver.GRANITE, 3, 0.45) as devices:
        entry, sender, victim = devices
        prompt, tokens = "Tell me about lighthouses.", 200
        expected = Chat(entry, prompt, tokens, 600).finish().text
        chat = Chat(entry, prompt, tokens, 600).until(1)
        for number in range(100):
            if not chat.is_alive():
                assert chat.finish().text == expected
                chat = Chat(entry, prompt, tokens, 600)
            for fields in dead_end_schema(f"parent{number}"), DEAD_END_GRAMMAR:
                assert error_of(sender, **fields) == (400, "grammar_dead_end")
        assert (chat.finish().text, restarts(devices)) == (expected, 0)

        for count in 1, 2, 3:
            kill_engine(victim)
            entry.wait(lambda status: "No other device" in status["verdict"]["advice"])
            chat = Chat(entry, prompt, 20).finish()
            assert expected.startswith(chat.text)
            assert relapses_when_ready(devices) == count
