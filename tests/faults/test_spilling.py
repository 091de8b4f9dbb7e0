"""Three real daemons have memory for a conversation, but not for its copies, and lose a rank."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

import pytest

from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons import driver
from lab.daemons.card import Card
from lab.daemons.group import Chat, GroupDevice, roles
from lab.daemons.tight_memory import TightDevice, leave_memory_for
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from lab.waiting import until
from tests.harness import groups
from tests.harness.groups import taken

pytestmark = pytest.mark.swarm
PROMPT, TOKENS = Random(0).choices(range(3, 200), k=32 * PAGE_TOKENS), 40
STALL_S = 20


class Device(TightDevice, GroupDevice):
    pass


@contextmanager
def running(folder, card: Card | None = None) -> Iterator[list[Device]]:
    """Yield the coordinator first. The files are large enough to measure the disk, which
    offloading needs."""
    shape = {"layers": 3, "hidden": 256, "heads": 4, "kv_heads": 4, "width": 10240}
    file = write_tiny_llama(folder / "tiny.gguf", context=4096, **shape)
    import_file(store := Store(folder / "store"), file, "tiny")
    with groups.running(store, folder, "tiny", 3, 0.8, Device) as devices:
        for device in devices if card else ():
            device.set(device={"disk_free_mb": 10})
            card.hold(device)
        devices = roles(devices)
        leave_memory_for(devices, store.manifest("tiny"), len(PROMPT) + 2 * TOKENS)
        until(lambda: all(stats(each)["kv_limit_bytes"] < 10**7 for each in devices))
        yield devices


def stats(device: Device) -> dict:
    return device.wait()["engine"]["stats"]


def is_protected(coordinator: Device) -> bool:
    found = stats(coordinator)["protection"]
    return bool(found) and found["protected_tokens"] >= len(PROMPT)


def answer(device: Device, more: int = 0) -> Chat:
    return Chat(device, PROMPT + [5] * more, TOKENS, 300, logprobs=1)


def cached_tokens(chat: Chat) -> int:
    return chat.finish().usage["prompt_tokens_details"]["cached_tokens"]


@pytest.mark.parametrize("returns", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_answer_and_the_next_turns_go_on_without_a_prefill(tmp_path, capsys, returns) -> None:
    with running(tmp_path) as devices:
        coordinator, _survivor, victim = devices
        Chat(coordinator, PROMPT[-300:], TOKENS).finish()
        until(lambda: all(stats(each)["kv_copy_bytes"] for each in devices))
        driver.drain(devices)
        assert not any(stats(each)["kv_spilled_bytes"] for each in devices)

        expected = answer(coordinator).finish().text
        until(lambda: is_protected(coordinator))
        assert all(stats(each)["kv_spilled_bytes"] for each in devices)
        coordinator.fault("slow")
        chat = answer(coordinator).until(5)
        victim.kill()
        assert chat.finish().text == expected
        coordinator.fault("slow", is_on=False)
        assert 0 < max(map(int, taken(devices, "opened"))) <= PAGE_TOKENS
        assert cached_tokens(answer(coordinator, 10)) >= len(PROMPT)

        def says_why_it_is_slow() -> bool:
            assert main(["status", "--socket", str(coordinator.socket)]) == 0
            return "Answers are slow until all" in " ".join(capsys.readouterr().out.split())

        until(says_why_it_is_slow)
        if not returns:
            return
        roles(devices)
        back = answer(coordinator, 20)
        assert cached_tokens(back) >= len(PROMPT)
        assert len(back.details["devices"]) == 3
        manifest = Store(tmp_path / "store").manifest("tiny")
        leave_memory_for(devices, manifest, len(PROMPT) + 2 * TOKENS)  # the shares may be new
        until(lambda: not any(m["offloading"] for m in coordinator.wait()["node"]["members"]))


@pytest.mark.slow
@pytest.mark.timing
def test_cards_that_stall_cost_their_stall_and_no_prefill(tmp_path, slow) -> None:
    """At a board's pace, the prefill takes three times as long as the stall."""
    with running(tmp_path, slow) as devices:
        coordinator, _survivor, victim = devices
        coordinator.fault("board")
        chat = answer(coordinator)
        until(lambda: stats(coordinator)["kv_spilled_bytes"], within_s=300)
        with slow.stalled("write"):
            expected = chat.finish().text
            assert slow.waiting_threads(), "the answer has not waited for them"
        answer(coordinator).finish()
        until(lambda: is_protected(coordinator))

        chat = answer(coordinator).until(5)
        with slow.stalled("read"):
            victim.kill()
            time.sleep(STALL_S)
            assert not chat.ended_s
        assert chat.finish().text == expected
        assert 0 < max(map(int, taken(devices, "opened"))) <= PAGE_TOKENS
