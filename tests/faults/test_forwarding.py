"""Real daemons that each hold the model: requests spread over them, and outlive any of them."""

import json
import os
import signal
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from coeld.engine.serving.conversations.recall import Recall
from coeld.host.saved_prompts import conversations_stem
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.requests import GenerationRequest, Message
from lab.daemons import driver
from lab.daemons.driver import Device, UnixConnection
from lab.models import tiny_gguf
from lab.models.importing import import_file
from lab.models.tiny_vision import IMAGES, write_seeing
from lab.waiting import until
from tests.harness.trio import SAMPLED, TOPICS, Chat, Trio, paused, three_chats_outlive_a_device

pytestmark = pytest.mark.swarm
LONG = SAMPLED | {"logit_bias": {0: -100, 2: -100}}
"""The tiny model's end tokens are ruled out."""
SCHEMA = {"type": "array", "items": {"enum": ["north", "south"]}, "minItems": 9, "maxItems": 12}
Json = dict[str, Any]


@contextmanager
def running(store: Store, folder: Path, model: str) -> Iterator[Trio]:
    options = {"settings": {"engine": {"prefix_cache_disk_mb": 50}}, "key": driver.new_key()}
    with driver.configured(folder, [200] * 3, store, model=model, **options) as devices:
        (trio := Trio(devices, folder)).start()
        yield trio


@pytest.fixture(scope="module")
def dated_store(tmp_path_factory) -> Store:
    """Returns a store whose model "tiny" has the date in its prompts. It is large enough for
    forwarding to pay."""
    folder = tmp_path_factory.mktemp("dated")
    with pytest.MonkeyPatch.context() as patch:
        dated = "{{ strftime_now('%d.%m.%Y') }}" + tiny_gguf.CHAT_TEMPLATE
        patch.setattr(tiny_gguf, "CHAT_TEMPLATE", dated)
        file = tiny_gguf.write_tiny_llama(folder / "tiny.gguf", layers=8, hidden=256, width=1024)
    import_file(store := Store(folder / "store"), file, "tiny")
    return store


@pytest.fixture(scope="module")
def shared_trio(dated_store, tmp_path_factory) -> Iterator[Trio]:
    with running(dated_store, tmp_path_factory.mktemp("trio"), "tiny") as trio:
        yield trio


@pytest.fixture
def trio(shared_trio) -> Iterator[Trio]:
    shared_trio.start()
    yield shared_trio
    shared_trio.hold.unlink(missing_ok=True)


def test_a_request_is_counted_where_it_arrives_and_cancelled_where_it_runs(trio) -> None:
    def asked() -> list[Json]:
        return [device.status()["engine"]["stats"]["asked"] for device in trio.devices]

    before = asked()
    trio.hold.touch()
    with closing(Chat(trio.entry, "the sea", **LONG)):
        endless = Chat(trio.entry, "a town", 900, **LONG)
        coordinator = trio.named(trio.coordinators()[1])
        assert coordinator is not trio.entry
        endless.close()
        until(lambda: len(trio.coordinators()) == 1)

        def is_free_again() -> bool:
            """Of two idle members, the same one is always chosen."""
            body = {"prompt": "Hi", "max_tokens": 256, "stop": [*"abcdefgh"], "stream": False}
            usage = trio.entry.request("POST", "/v1/completions", body)[1]["usage"]
            answers.append(usage)
            return usage["x_coeld"]["coordinator"] == coordinator.name

        answers: list[Json] = []
        until(is_free_again)
        code, reply = trio.entry.request("POST", "/v1/completions", {"prompt": "word " * 2000})
        assert (code, reply["error"]["code"]) == (400, "context_length_exceeded")
    after = asked()
    assert after[0]["requests"] - before[0]["requests"] == 2 + len(answers)
    assert after[0]["tokens"] - before[0]["tokens"] > sum(a["completion_tokens"] for a in answers)
    assert after[1:] == before[1:]


def test_a_client_that_has_finished_sending_gets_a_forwarded_answer(trio) -> None:
    body = json.dumps({"prompt": "Hi", "max_tokens": 30, **LONG})
    with paused(trio.entry), closing(UnixConnection(trio.entry.socket)) as connection:
        connection.request("POST", "/v1/completions", body)
        connection.sock.shutdown(socket.SHUT_WR)
        usage = json.loads(connection.getresponse().read())["usage"]
    assert usage["completion_tokens"] == 30
    assert usage["x_coeld"]["coordinator"] != trio.entry.name


def test_the_next_turn_is_cached_at_any_member(trio) -> None:
    messages = [{"role": "user", "content": "Tell me about the lighthouse. " * 28}]
    for turn, device in enumerate(trio.devices):
        body = {"messages": messages, "max_tokens": 1}
        usage = device.request("POST", "/v1/chat/completions", body)[1]["usage"]
        assert usage["x_coeld"]["coordinator"] == trio.entry.name
        cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
        assert not turn or cached_tokens > 0.9 * usage["prompt_tokens"]
        messages += [{"role": "assistant", "content": "Yes"}, {"role": "user", "content": "On"}]


def test_three_chats_at_one_address_outlive_a_device(trio) -> None:
    three_chats_outlive_a_device(trio, **LONG)


@pytest.mark.slow
def test_a_member_that_returns_shares_the_spellings_that_it_has_saved(trio, dated_store) -> None:
    question, saver = Message(role="user", content="What day is it?"), trio.devices[2]
    saver.kill()
    recall = Recall(conversations_stem(saver.state, dated_store.manifest("tiny").hash))
    spelled = Message(role="assistant", content="Monday", spelling=("M", "o", "n", "day!"))
    recall.keep_spelling(GenerationRequest(messages=(question,)), spelled)
    recall.save()
    trio.start()

    def answer(device: Device, first: str) -> list[Json]:
        texts = zip(("user", "assistant", "user"), (first, "Monday", "Sure?"), strict=True)
        messages = [{"role": role, "content": text} for role, text in texts]
        return device.request("POST", "/tokenize", {"messages": messages})[1]["tokens"]

    remembered = answer(saver, question.content)
    assert remembered[-40:] != answer(saver, "Then: What day is it?")[-40:]
    until(lambda: all(answer(each, question.content) == remembered for each in trio.devices))


def streamed(device: Device, path: str, body: Json, stack: ExitStack) -> Iterator[Json]:
    """Return the events of a stream in any protocol, once it has begun."""
    connection = stack.enter_context(closing(UnixConnection(device.socket)))
    connection.request("POST", path, json.dumps({"model": "tiny", "stream": True} | body))
    response = connection.getresponse()
    assert response.status == 200, response.read()
    lines = (line.removeprefix(b"data: ") for line in response)
    return (json.loads(line) for line in lines if line.startswith(b"{"))


def test_every_protocol_continues_with_the_same_text(trio) -> None:
    messages = [{"role": "user", "content": "Go on."}]
    form = {"type": "json_schema", "name": "ways", "schema": SCHEMA}
    budget = {"continue_final_message": True, "thinking_budget_tokens": 45, "max_tokens": 70}
    protocols = {
        "/v1/completions": (
            {"prompt": "Go on.", "max_tokens": 60, "echo": True, "frequency_penalty": 1} | LONG,
            lambda event: "".join(choice["text"] for choice in event["choices"]),
        ),
        "/v1/responses": (
            {"input": "Go on.", "text": {"format": form}, "temperature": 0},
            lambda event: event.get("delta", ""),
        ),
        "/v1/messages": (
            {"messages": messages, "max_tokens": 60, "temperature": 0},
            lambda event: event.get("delta", {}).get("text", ""),
        ),
        "/api/chat": (
            {"messages": messages, "format": SCHEMA, "options": SAMPLED},
            lambda event: event["message"]["content"],
        ),
        "/v1/chat/completions": (
            {
                "messages": [*messages, {"role": "assistant", "content": "<think>"}],
                **budget,
                **LONG,
            },
            lambda event: event["choices"][0]["delta"].get("content") or "",
        ),
        "/completion": (
            {"prompt": "Go on.", "n_predict": 60, "n_probs": 1} | LONG,
            lambda event: event["content"] + "".join(map(str, event["tokens"])),
        ),
    }

    def texts(then=lambda: None) -> list[str]:
        with ExitStack() as stack:
            streams = [streamed(entry, path, body, stack) for path, (body, _) in protocols.items()]
            then()
            readers = (reader for _, reader in protocols.values())
            return ["".join(map(*each)) for each in zip(readers, streams, strict=True)]

    def kill_both() -> None:
        until(
            lambda: [r["state"] for r in entry.status()["requests"]] == ["decode"] * len(protocols)
        )
        assert entry.name not in trio.coordinators()
        for device in others:
            device.kill()
        trio.hold.unlink()

    entry, *others = trio.devices
    undisturbed = texts()
    assert all(undisturbed)
    with paused(entry):
        trio.hold.touch()
        assert texts(kill_both) == undisturbed


@pytest.mark.slow
def test_a_continued_answer_is_checked_against_its_schema(trio) -> None:
    entry, *others = trio.devices
    with paused(entry), ExitStack() as stack:
        trio.hold.touch()
        valid, invalid = (
            streamed(entry, "/completion", {"prompt": "Go.", "json_schema": SCHEMA | rule}, stack)
            for rule in ({"not": {"const": []}}, {"uniqueItems": True})
        )
        until(lambda: [one["state"] for one in entry.status()["requests"]] == ["decode"] * 2)
        assert entry.name not in trio.coordinators()
        for device in others:
            device.kill()
        trio.hold.unlink()
        assert len(json.loads("".join(event["content"] for event in valid))) >= 9
        assert "non-unique elements" in [*invalid][-1]["error"]["message"]


@pytest.mark.slow
@pytest.mark.parametrize("part", ["agent", "engine"])
@pytest.mark.timing
def test_a_stuck_member_is_left_out_until_it_answers_again(dated_store, tmp_path, part) -> None:
    with running(dated_store, tmp_path, "tiny") as trio:
        alone = Chat(trio.entry, "a town", **LONG).finish()
        trio.hold.touch()
        with closing(Chat(trio.entry, "the sea", **LONG)):
            chat = Chat(trio.entry, "a town", cache_prompt=False, **LONG)
            stuck = trio.named(trio.coordinators()[1])
            os.kill(pid := stuck.status()[part]["pid"], signal.SIGSTOP)
            try:
                until(lambda: trio.coordinators()[1] != stuck.name)
                with closing(Chat(trio.entry, "a hill", **LONG)):
                    assert stuck.name not in trio.coordinators()
            finally:
                os.kill(pid, signal.SIGCONT)
            until(lambda: not trio.entry.status()["health"])
            trio.hold.unlink()
            assert chat.finish() == alone
        who = "its agent" if part == "agent" else "it"
        assert (
            f"without {stuck.name}: {who} was silent" in (trio.entry.folder / "log.txt").read_text()
        )


@pytest.mark.slow
def test_the_settings_of_the_asked_device_hold_wherever_it_runs(trio) -> None:
    entry, other_bits, same_bits = trio.devices
    driver.stop([entry, other_bits])
    entry.set(engine={"context_tokens": 128, "kl_budget": 0.02})
    other_bits.set(engine={"kv_cache_bits": 16})
    trio.start()
    trio.hold.touch()
    with paused(entry):
        chats = [Chat(entry, topic, 500, **LONG) for topic in TOPICS[:2]]
        trio.hold.unlink()
        for chat in chats:
            chat.finish()
            assert chat.usage["total_tokens"] == 128
            assert chat.usage["x_coeld"]["wire"]["kl_budget"] == 0.02
            assert chat.usage["x_coeld"]["coordinator"] == same_bits.name
    assert "engine.kv_cache_bits" in (entry.folder / "log.txt").read_text()
    driver.stop([entry, other_bits])
    entry.set(engine={"context_tokens": None, "kl_budget": None})
    other_bits.set(engine={"kv_cache_bits": None})


@pytest.mark.slow
def test_an_answer_about_an_image_is_forwarded_and_continued(tmp_path) -> None:
    store, source = Store(tmp_path / "store"), write_seeing(tmp_path / "seeing", "idefics3")
    assert main(["model", "add", str(source), "--store", str(store.root)]) == 0

    varied = {"ignore_eos": True, "frequency_penalty": 2}

    def about(image: bytes, **options: Any) -> Chat:
        url = f"data:image/png;base64,{b64encode(image).decode()}"
        content = [
            {"type": "image_url", "image_url": {"url": url}},
            {"type": "text", "text": "Hm?"},
        ]
        messages = [{"role": "user", "content": content}]
        return Chat(trio.entry, "", 40, messages=messages, **varied, **options)

    with running(store, tmp_path, "seeing") as trio:
        first, second = (about(image, cache_prompt=False).finish() for image in IMAGES)
        assert first != second
        trio.hold.touch()
        with paused(trio.entry):
            chat = about(IMAGES[0])
            trio.named(*trio.coordinators()).kill()
            trio.hold.unlink()
            assert chat.finish() == first
