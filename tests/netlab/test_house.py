"""Trained Granite with SmolLM2 as its fallback outlasts a flaky laptop and two killed engines."""

import signal
from pathlib import Path
from typing import Any

import pytest

from lab.daemons import driver
from lab.daemons.agents import alive
from lab.daemons.driver import GRANITE
from lab.daemons.lab_swarm import LabDevice, transcribe
from lab.network import missing
from tests.harness.house import SMOL, answering, two_boards_and_a_laptop

REASON = missing()
pytestmark = [pytest.mark.skipif(REASON is not None, reason=REASON or ""), pytest.mark.slow]
NOTES = " ".join(f"Shelf {number} holds {number + 3} jars." for number in range(20))
CAPITALS = {"France": "Paris", "Italy": "Rome", "Spain": "Madrid", "Japan": "Tokyo"}
STORY, STORY_TOKENS = "Tell a story about a lighthouse.", 48


def chat(device: LabDevice, messages: list[dict[str, Any]], tokens: int = 16) -> dict[str, Any]:
    """Ask without naming a model, and append the answer to the messages."""
    body = {"messages": messages, "max_tokens": tokens, "temperature": 0}
    status, reply = device.request("POST", "/v1/chat/completions", body)
    assert status == 200, reply
    messages.append(reply["choices"][0]["message"])
    return reply


def check_conversation(boards: list[LabDevice], laptop: LabDevice) -> None:
    """The boards continue one conversation while the laptop loses its link three times."""
    lab, earlier_tokens = laptop.lab, 0
    messages = [{"role": "user", "content": NOTES}, {"role": "assistant", "content": "Noted."}]

    def ask(board: LabDevice, country: str) -> None:
        nonlocal earlier_tokens
        messages.append({"role": "user", "content": f"What is the capital of {country}?"})
        reply = chat(board, messages)
        usage = reply["usage"]
        cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
        print(f"{board.name}: {reply['model']}, {cached_tokens} of {usage['prompt_tokens']} cached")
        assert reply["model"] == GRANITE
        assert CAPITALS[country] in messages[-1]["content"]
        assert cached_tokens > earlier_tokens - 64  # give or take a page
        earlier_tokens = usage["prompt_tokens"]

    first, *others = CAPITALS
    ask(boards[0], first)
    for country in others:
        lab.partition([board.name for board in boards], [laptop.name])
        laptop.wait(lambda status: alive(status) == 1 and answering(status) == SMOL)
        boards[0].wait(lambda status: alive(status) == 2)
        assert chat(laptop, [{"role": "user", "content": "Hi"}], 2)["model"] == SMOL
        ask(boards[0], country)
        lab.heal()
        driver.drain([*boards, laptop])
        ask(boards[1], country)
    assert not any(f"closing {GRANITE}" in board.log for board in boards)


@pytest.mark.timing
@pytest.mark.usefixtures("real_store")
def test_the_house_outlasts_a_flaky_laptop_and_killed_engines(
    tmp_path: Path, granite_store
) -> None:
    with two_boards_and_a_laptop(tmp_path, granite_store) as (*boards, laptop):
        laptop.lab.prioritize()
        check_conversation(boards, laptop)

        expected = transcribe(boards[0], STORY, STORY_TOKENS).text
        victims = {4: boards[1], 16: boards[0]}

        def kill_an_engine(pieces: int) -> None:
            if pieces in victims:
                victims[pieces].signal(signal.SIGKILL, "engine")

        disturbed = transcribe(boards[0], STORY, STORY_TOKENS, kill_an_engine)
        print(f"under two kills: {disturbed.error or disturbed.reason}")
        assert "fatal_request" not in disturbed.error
        assert expected.startswith(disturbed.text)
        for board in boards:
            board.wait(lambda status: status["engine"]["restarts"] == 1)
        for board in boards:
            board.wait(lambda status: answering(status) == GRANITE)
        driver.drain([*boards, laptop])
        reply = chat(boards[0], again := [{"role": "user", "content": STORY}], STORY_TOKENS)
        assert (reply["model"], again[-1]["content"]) == (GRANITE, expected)
