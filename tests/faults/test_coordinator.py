"""The coordinator of a group of real daemons is killed, hangs, stops or computes wrongly."""

from contextlib import closing

import pytest

from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons import driver
from lab.daemons.group import Chat, roles
from lab.models import tiny_gguf
from lab.models.importing import import_file
from lab.waiting import until
from tests.harness.groups import running, taken, tiny_store, wait_until_all_name

pytestmark = pytest.mark.swarm
LONG_PROMPT = "Tell me about the lighthouse. " * 25


@pytest.fixture(scope="module")
def group(tmp_path_factory):
    """Each device is in another time zone, which the model's prompts show."""
    folder = tmp_path_factory.mktemp("group")
    with running(tiny_store(folder, dated=True), folder, "tiny", 3, 0.8) as devices:
        for device in devices:
            device.time_zone = f"AAA+{device.number}"
        yield devices


def test_a_burst_runs_on_one_coordinator_and_blames_nobody(group) -> None:
    coordinator, entry, _third = roles(group)
    chats = [Chat(entry, f"Hi {number}", 2) for number in range(100)]
    assert {chat.finish().details["coordinator"] for chat in chats} == {coordinator.name}
    assert not coordinator.status()["network"]["refused_connections"]
    assert "continues without" not in (entry.folder / "log.txt").read_text()


def test_the_next_turn_needs_no_new_connection(group) -> None:
    entry = roles(group)[1]

    def opens_none() -> bool:
        """The first turns open the connections, as do transfers in a swarm that has just formed."""
        taken(group, "connected")
        Chat(entry, LONG_PROMPT, 2, cache_prompt=False).finish()
        return not taken(group, "connected")

    assert any(opens_none() for _ in range(5))


@pytest.mark.parametrize("how", ["kill", "terminate"])
def test_an_uncached_answer_continues_from_its_copies(group, how: str) -> None:
    coordinator, successor, entry = roles(group)
    expected = Chat(entry, LONG_PROMPT, 130, cache_prompt=False).finish().text
    coordinator.fault("slow")
    chat = Chat(entry, LONG_PROMPT, 130, cache_prompt=False).until(5)
    coordinator.wait(lambda status: not status["engine"]["stats"]["copying"])
    taken(group, "opened")
    getattr(coordinator, how)()
    assert chat.finish().text == expected
    coordinator.process.wait(30)
    coordinator.fault("slow", False)
    assert chat.details["coordinator"] == successor.name
    assert max(map(int, taken(group, "opened"))) <= 2 * PAGE_TOKENS
    assert how == "kill" or "it is stopping" in (entry.folder / "log.txt").read_text()


@pytest.mark.parametrize(
    ("fault", "words"),
    [pytest.param("hang", "no progress", marks=pytest.mark.slow), ("wrong", "Wrong results")],
)
def test_a_faulty_coordinator_is_replaced_at_every_member(group, fault, words) -> None:
    """A wrong device stays out for a minute, so that case comes last."""
    coordinator, successor, _third = members = roles(group)
    expected = [chat.finish().text for chat in [Chat(each, "A story", 60) for each in members]]
    coordinator.fault("slow")
    chats = [Chat(each, "A story", 60) for each in members]
    chats[0].until(3)
    coordinator.fault(fault)
    wait_until_all_name(members, coordinator, words)
    chats += [Chat(each, "A story", 60) for each in members]
    assert [chat.finish().text for chat in chats] == 2 * expected
    assert {chat.details["coordinator"] for chat in chats} == {successor.name}
    coordinator.fault(fault, False)
    coordinator.fault("slow", False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"engine": {"kv_copies_on_disk": False}}, "engine.kv_copies_on_disk is off"),
        ({"device": {"disk_free_mb": 10_000_000}}, "has no room for KV cache copies"),
    ],
    ids=["off", "full"],
)
def test_every_member_warns_while_a_conversation_is_beyond_its_copies(
    tmp_path, capsys, settings, cause
) -> None:
    def said(device) -> str:
        assert main(["status", "--socket", str(device.socket)]) == 0
        return " ".join(capsys.readouterr().out.split())

    shape = {"layers": 4, "hidden": 256, "heads": 4, "kv_heads": 4, "width": 3072}
    file = tiny_gguf.write_tiny_llama(tmp_path / "tiny.gguf", context=32768, **shape)
    import_file(store := Store(tmp_path / "store"), file, "tiny")
    with running(store, tmp_path, "tiny", 2, 0.8) as devices:
        for device in devices:
            device.set(engine={"kv_cache_mb": 16})
            device.set(**settings)
        coordinator, entry = roles(devices)
        context = entry.status()["engine"]["context_tokens"]
        prompt = [5] * (context - (rest := 500))  # the prompt alone outgrows its copies
        options = {"model": "tiny", "ignore_eos": True, "logprobs": 1}  # its tokens have no text
        answer = driver.stream(entry.socket, prompt, rest, 300, **options)
        warning = f"A conversation on {coordinator.name} has outgrown its KV cache copies"
        assert warning not in said(entry)
        coordinator.fault("slow")
        with closing(answer):
            assert next(answer)["choices"][0]["finish_reason"] is None
            until(lambda: warning in (text := said(entry)) and cause in text)
            assert "of the latest conversation's" in said(coordinator)
        until(lambda: warning not in said(entry))
