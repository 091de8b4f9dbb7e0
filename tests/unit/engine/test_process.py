"""The engine as a real process, with the test in the agent's place."""

import mmap
import os
import resource
import shutil
import socket
import subprocess
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from coeld.store.store import Store
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.routes import RouteTable
from lab.engines.layouts import layout_of
from tests.harness.engine import NODE, Engine, swarm_with_table


@pytest.fixture
def start():
    """Starts engines that are ready, and that end with the test."""
    with ExitStack() as stack:

        def make(store: Store, **options) -> Engine:
            made = stack.enter_context(closing(Engine(store.root, **options)))
            made.ready = made.hear("ready")
            return made

        yield make


@pytest.fixture
def agent(start, tiny_store):
    return start(tiny_store)


def open_all(agent: Engine, tiny) -> None:
    agent.say("open", model="tiny", hash="")
    assert agent.hear("opened", "failed")["hash"] == tiny.hash
    agent.load(tiny.demand().lots())
    assert len(agent.hear("loaded", "load_failed")["lots"]) == 24


def test_an_engine_measures_itself_opens_loads_and_answers(agent, tiny) -> None:
    assert Kernels.from_json(agent.ready["kernels"]).speeds(routed=False)[0] > 100
    assert agent.ready["data_port"] > 0
    open_all(agent, tiny)
    agent.generate("one")
    done = agent.hear("done", "error")
    assert (done["id"], done["completion_tokens"], done["finish_reason"]) == ("one", 8, "length")
    stats = agent.stats_when(lambda stats: stats["steps"] == "1 graph, 0 cuts")
    assert stats["weights_bytes"] == tiny.weights_bytes
    assert stats["requests"] == 0


def test_nothing_is_kept_or_reported_outside_the_store(start, tiny_store, tiny, tmp_path) -> None:
    """ONNX Runtime would, unless a CI service's variables are there."""
    known = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    quiet = partial(subprocess.Popen, env={**known, "HOME": str(tmp_path)})
    engine = start(tiny_store, start=quiet)
    open_all(engine, tiny)
    assert engine.answer("one")[1]["ev"] == "done"
    assert not list(tmp_path.rglob("*"))
    engine.close()
    assert not list(tmp_path.rglob("*"))


def test_what_was_asked_is_told_once_with_cancelled_answers_as_far_as_they_came(
    agent, tiny
) -> None:
    open_all(agent, tiny)
    _text, done = agent.answer("one")
    _text, more = agent.answer("two", max_tokens=5)
    counted = {"requests": 0, "prompt_tokens": 0, "tokens": 0}
    while counted["requests"] < 2:
        use = agent.hear("use")
        counted = {name: counted[name] + use[name] for name in counted}
    assert counted["tokens"] == done["completion_tokens"] + more["completion_tokens"]
    assert counted["prompt_tokens"] == done["prompt_tokens"] + more["prompt_tokens"]
    agent.generate("forever", max_tokens=200)
    agent.hear("token")
    agent.say("cancel", id="forever")
    assert agent.hear("use")["tokens"] >= 1


def test_two_engines_share_a_model_and_answer_as_one(agent, tiny, tiny_store) -> None:
    open_all(agent, tiny)
    expected, _done = agent.answer("whole", max_tokens=24)
    lots, far = tiny.demand().lots(), "b" * 16
    table, engines = swarm_with_table(tiny_store.root, tiny, {NODE: lots[:11], far: lots[11:]})
    pair = list(engines.values())
    texts = [each.answer("half", max_tokens=24)[0] for each in pair]
    pair[0].say("stats")
    assert pair[0].hear("stats")["peers"][far]["calls"] > 0
    assert texts == [expected, expected]

    pair[1].process.kill()
    pair[1].process.wait()
    text, message = pair[0].answer("alone")
    assert (text, message.get("type")) == ("", "NotCovered"), (expected, message)
    assert [*pair[0].stats()["avoided"]] == [far]
    pair[0].load(lots[11:])
    pair[0].hear("loaded")
    pair[0].follow(
        replace(table, layout=layout_of(tiny.shape, {NODE: lots, far: lots}), absent={far})
    )
    assert pair[0].answer("again", max_tokens=24)[0] == expected
    for each in pair:
        each.close()


def test_the_next_turn_of_a_conversation_is_not_read_again(agent, tiny) -> None:
    open_all(agent, tiny)
    prompt = "the quick brown fox"
    text, _done = agent.answer("one", prompt=prompt, cache_prompt=True)
    prompt += text + " and so on"
    anew, done = agent.answer("two", prompt=prompt)
    assert done["cached_tokens"] == 0
    text, done = agent.answer("three", prompt=prompt, cache_prompt=True)
    assert text == anew
    assert 0 < done["cached_tokens"] < done["prompt_tokens"]
    assert agent.stats()["kv_bytes"] > 0


def test_errors_name_the_request_and_what_to_do(agent, tiny) -> None:
    _text, message = agent.answer("early")
    assert message["type"] == "NoModel"
    agent.say("open", model="nothing", hash="")
    assert agent.hear("failed")["failure"]["type"] == "UnknownModel"
    open_all(agent, tiny)
    _text, message = agent.answer("long", prompt="the " * 400)
    assert (message["type"], message["code"]) == ("ContextTooLong", "context_length_exceeded")
    assert message["param"] == "prompt"
    _text, message = agent.answer("empty", prompt="")
    assert (message["type"], message["param"]) == ("BadRequest", "prompt")


def test_requests_beyond_the_most_wait_in_order(agent, tiny) -> None:
    open_all(agent, tiny)
    for ident in ("one", "two", "three", "four"):
        agent.generate(ident, max_tokens=200)
        assert agent.hear("admitted")["id"] == ident, "whoever waits knows that it does"
    stats = agent.stats_when(lambda stats: stats["waiting"] == 2)
    assert (stats["requests"], stats["waiting"]) == (2, 2)
    agent.say("cancel", id="one")
    agent.say("cancel", id="three")
    assert [agent.hear("done")["id"] for _ in range(2)] == ["two", "four"]


def test_clients_take_turns_and_an_answer_that_had_begun_waits_for_nobody(agent, tiny) -> None:
    open_all(agent, tiny)
    for number in range(70):
        agent.generate(f"batch {number}", max_tokens=200, ticket=["batch", number, False])
    agent.generate("question", max_tokens=1, ticket=["other", 99, False])
    agent.generate("resumed", max_tokens=1, ticket=["batch", 99, True])
    while agent.hear("admitted")["id"] != "question":
        pass
    done = []
    while not {"question", "resumed"} <= {*done}:
        done.append(agent.hear("done")["id"])
    assert len(done) <= 4  # at most the two that were running come before them


def test_a_request_cancelled_before_its_turn_is_never_run(agent, tiny) -> None:
    open_all(agent, tiny)
    for number in range(20):
        agent.generate(f"gone {number}", max_tokens=200)
        agent.say("cancel", id=f"gone {number}")
    _text, message = agent.answer("one")
    assert message["ev"] == "done"
    assert agent.stats_when(lambda stats: stats["requests"] == 0)


def test_a_vanished_agent_ends_the_engine(agent) -> None:
    assert agent.close() == 0


def test_a_taken_port_is_named(tiny_store) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        agent = Engine(tiny_store.root, port=port)
        assert str(port) in agent.hear("start_failed")["message"]
        assert agent.close() == 1


def test_missing_credentials_are_named_without_a_traceback(tiny_store, tmp_path, capfd) -> None:
    agent = Engine(tiny_store.root, credentials=tmp_path / "gone")
    assert "cannot be encrypted" in agent.hear("start_failed")["message"]
    assert agent.close() == 1
    assert "Traceback" not in capfd.readouterr().err


@pytest.fixture
def own_store(tiny_store, tmp_path) -> Store:
    """A store that a test may change."""
    shutil.copytree(tiny_store.root, tmp_path / "store")
    return Store(tmp_path / "store")


def test_of_many_lots_only_those_fail_whose_blobs_are_damaged(start, own_store, tiny) -> None:
    path = own_store.blob_path(tiny.experts[1][2])
    path.chmod(0o644)
    path.write_bytes(path.read_bytes()[:-1] + b"!")
    agent = start(own_store)
    agent.say("open", model="tiny", hash="")
    agent.hear("opened")
    agent.load(tiny.demand().lots())
    failed, loaded = agent.hear("load_failed"), agent.hear("loaded")
    assert failed["lots"] == [[1, 2]]
    assert path.name in failed["why"]
    assert len(loaded["lots"]) == 23
    assert [1, 2] not in loaded["lots"]


@pytest.mark.parametrize("part", ["head", "tokenizer"])
def test_a_model_with_a_damaged_part_is_not_opened_until_it_is_whole(
    start, own_store, tiny, part: str
) -> None:
    blob = getattr(tiny, part)
    path = own_store.blob_path(blob)
    whole = path.read_bytes()
    path.chmod(0o644)
    path.write_bytes(whole[:-2] + b" }")
    agent = start(own_store)
    agent.say("open", model="tiny", hash="")
    assert path.name in agent.hear("failed", "opened")["failure"]["message"]
    with own_store.lock():
        own_store.put(whole)
    agent.say("open", model="tiny", hash="")
    assert agent.hear("failed", "opened")["ev"] == "opened"


def test_a_model_that_finds_no_room_in_memory_is_not_opened(agent, tiny) -> None:
    used = int(Path(f"/proc/{agent.process.pid}/statm").read_text().split()[0]) * mmap.PAGESIZE
    _now, most = resource.prlimit(agent.process.pid, resource.RLIMIT_AS)
    limit = used // 2  # so that nothing that the engine frees meanwhile makes room
    resource.prlimit(agent.process.pid, resource.RLIMIT_AS, (limit, most))
    agent.say("open", model="tiny", hash="")
    failed = agent.hear("opened", "failed")
    assert failed["ev"] == "failed"
    assert "memory" in failed["failure"]["message"]
    resource.prlimit(agent.process.pid, resource.RLIMIT_AS, (most, most))
    open_all(agent, tiny)


def test_the_context_follows_the_layout(start, tiny_store, tiny) -> None:
    engine = start(tiny_store, context=0)
    open_all(engine, tiny)
    layout = layout_of(tiny.shape, {NODE: tiny.demand().lots()}, context_tokens=(300, 500))
    engine.follow(RouteTable(tiny.hash, layout))
    assert engine.hear("context")["tokens"] == 500  # this family has an 8-bit cache
    engine.say("generate", id="long", ask={"prompt": [5] * 501})
    assert engine.hear("done", "error")["tokens"] == [501, 500]
