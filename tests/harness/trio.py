"""Runs three real daemons that each hold the model, and forward requests to each other."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from lab.daemons import driver
from lab.daemons.driver import Device
from lab.waiting import until
from tests.harness import held_output

TOPICS = "the sea", "a mountain", "an old town"
SAMPLED = {"temperature": 1.0, "seed": 7}
Json = dict[str, Any]


class Trio:
    """Runs three daemons with room for the whole model each."""

    def __init__(self, devices: Sequence[Device], folder: Path) -> None:
        self.devices, self.entry = devices, devices[0]
        self.hold = held_output.prepare(folder / "site")

    def start(self) -> None:
        """Start those that do not run, and wait until each answers alone."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(self.hold.parent), prepend=os.pathsep)
            driver.start(self.devices)
        until(lambda: all(map(answers_alone, self.devices)))

    def named(self, name: str) -> Device:
        return next(device for device in self.devices if device.name == name)

    def coordinators(self) -> list[str]:
        """Name the coordinator of each of the entry's requests, oldest first."""
        return [one.get("coordinator", self.entry.name) for one in self.entry.status()["requests"]]


def answers_alone(device: Device) -> bool:
    node = device.status()["node"]
    is_whole = all(each["serving"] == node["routes"]["total"] for each in node["members"])
    knows_of_pause = any(each["sparing"] for each in node["members"])
    return is_whole and not knows_of_pause and [*node["routes"]["primary"]] == [node["me"]]


class Chat:
    """Streams one answer. The constructor returns when its first text has arrived."""

    def __init__(self, device: Device, topic: str, tokens: int = 60, **options: Any) -> None:
        prompt = f"Write a story about {topic}."
        self._stream = driver.stream(device.socket, prompt, tokens, model=device.model, **options)
        self._chunks: list[Json] = []
        while not self._text():
            self._chunks.append(next(self._stream))

    def _text(self) -> str:
        return "".join(c["delta"].get("content") or "" for k in self._chunks for c in k["choices"])

    def finish(self) -> str:
        self._chunks += self._stream
        self.usage = self._chunks[-1]["usage"]
        return self._text()

    def close(self) -> None:
        self._stream.close()


@contextmanager
def paused(device: Device) -> Iterator[None]:
    """A paused device forwards all its requests."""

    def is_paused() -> bool:
        node = device.status()["node"]
        return next(each["sparing"] for each in node["members"] if each["node"] == node["me"])

    assert device.request("POST", "/pause", {})[0] == 200
    try:
        until(is_paused)
        yield
    finally:
        device.request("POST", "/resume", {})
        until(lambda: not is_paused())


def three_chats_outlive_a_device(trio: Trio, **options: Any) -> None:
    entry, alone = trio.entry, []
    for topic in TOPICS:
        chat = Chat(entry, topic, cache_prompt=False, **options)
        alone.append(chat.finish())
        assert chat.usage["x_coeld"]["devices"] == [entry.name]

    trio.hold.touch()
    chats = [Chat(entry, topic, **options) for topic in TOPICS]
    coordinators = trio.coordinators()
    assert sorted(coordinators) == [device.name for device in trio.devices]
    trio.named(victim := coordinators[2]).kill()
    trio.hold.unlink()

    assert [chat.finish() for chat in chats] == alone
    *undisturbed, moved = (chat.usage["x_coeld"] for chat in chats)
    assert [each["devices"] for each in undisturbed] == [[name] for name in coordinators[:2]]
    assert moved["devices"] == [moved["coordinator"], victim]
    assert len(moved["stalls"]) == 1
