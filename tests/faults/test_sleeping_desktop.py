"""An alias with a fallback on real daemons: a board that stays on, and a desktop that does not."""

import contextlib
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import psutil
import pytest

from coeld.store.store import Store
from lab.daemons.agents import Daemon, running
from lab.daemons.driver import free_ports
from lab.daemons.several_models import coeld, states, streaming
from lab.models.importing import import_file, linked
from lab.models.tiny_gguf import write_tiny_llama

pytestmark = pytest.mark.swarm
GRANITE, SMOL = "granite-3.1-1b-a400m", "smollm2-135m-instruct"
HELLO = {"model": "house", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 4}
LONG = [{"role": "user", "content": "x" * 500}]
TOO_LONG = {
    "/v1/chat/completions": {"messages": LONG, "max_tokens": 4},
    "/v1/messages": {"messages": LONG, "max_tokens": 4},
    "/v1/responses": {"input": LONG, "max_output_tokens": 16},
    "/api/chat": {"messages": LONG, "options": {"num_predict": 4}},
    "/completions": {"prompt": "x" * 500, "n_predict": 4},
}
"""These requests exceed only the context of the large test model."""
CALL = {"id": "call_1", "type": "function", "function": {"name": "clock", "arguments": "{}"}}
TOOLS = [{"type": "function", "function": {"name": "clock", "description": "Tells the time."}}]


@contextlib.contextmanager
def house(
    folder: Path, store: Store, targets: tuple[str, ...], board: dict, desktop: dict
) -> Iterator[list[Daemon]]:
    """All models are installed on the desktop. The last arguments are sections of settings."""
    ports = free_ports(2)
    devices = [Daemon(folder / "board", folder / "empty"), Daemon(folder / "desktop", store.root)]
    for device, port, sections in zip(devices, ports, (board, desktop), strict=True):
        device.set(engine={"threads": 1}, network={"host": "localhost", "mqtt_port": port})
        device.set(**sections)
    with running(*devices):
        for device in devices:
            device.wait(lambda status: status["engine"]["pid"])
        code = devices[0].request("POST", "/invite", {})[1]["code"]
        devices[0].wait(lambda status: status["network"]["encrypted"])
        coeld("join", code, "--socket", devices[1].socket)
        devices[0].wait(lambda status: {*targets} <= {*states(status)})
        fallbacks, own = targets[1:], Store(folder / "empty")
        options = (f"--fallback={name}" for name in fallbacks)
        coeld("model", "cp", targets[0], "house", *options, "--config", devices[0].config)
        blobs = [blob for name in fallbacks for blob in store.manifest(name).blobs()]
        devices[0].wait(lambda _: {*fallbacks} <= {*own.names()} and all(map(own.has, blobs)))
        devices[0].wait(answers(targets[0]))
        yield devices


def answers(model: str) -> Callable[[dict], bool]:
    def holds(status: dict) -> bool:
        chosen = [each["answering"] for each in status["fallbacks"]]
        return chosen == [model] and states(status).get(model) == "open"

    return holds


@contextlib.contextmanager
def frozen(device: Daemon) -> Iterator[None]:
    processes = [psutil.Process(device.process.pid), *device.children()]
    for process in processes:
        process.suspend()
    try:
        yield
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()


def answered_by(device: Daemon, **fields: object) -> str:
    status, reply = device.request("POST", "/v1/chat/completions", HELLO | fields)
    assert status == 200, reply
    assert reply["usage"]["x_coeld"]["answered_by_model"] == reply["model"]
    return reply["model"]


@pytest.mark.slow
def test_each_request_gets_the_best_model_that_can_take_it(tmp_path: Path, capsys) -> None:
    store = Store(tmp_path / "store")
    models = {"large": {"width": 16384, "context": 256}, "small": {}, "closed": {"seed": 1}}
    for name, size in models.items():
        import_file(store, write_tiny_llama(tmp_path / f"{name}.gguf", **size), name)
    memory = {"budget_mb": 2, "offload": False}
    settings = {"memory": memory}, {"memory": {"budget_mb": 100}}
    with house(tmp_path, store, (*models,), *settings) as (board, desktop):
        assert [answered_by(board), answered_by(board, model=None)] == ["large"] * 2
        for path, fields in TOO_LONG.items():
            with streaming(board, path, {"model": "house", "stream": True, **fields}) as stream:
                text = stream.read().replace(b" ", b"")
            assert b'"answered_by_model":"small"' in text, path
            assert b'"model":"large"' not in text, path
        assert board.request("GET", "/v1/models")[1]["data"][0]["id"] == "house"
        status, reply = board.request(
            "POST", "/v1/chat/completions", HELLO | {"messages": LONG * 9}
        )
        assert (status, reply["error"]["code"]) == (400, "context_length_exceeded")
        assert all(f" {name}: " in reply["error"]["message"] for name in models)

        with frozen(desktop), ThreadPoolExecutor() as pool:
            reply = pool.submit(answered_by, board)
            board.wait(lambda status: [each["model"] for each in status["requests"]] == ["large"])
            desktop.kill()
            assert reply.result() == "small"
        status = board.wait(lambda status: "cannot serve" in status["verdict"]["summary"])
        assert (
            "cannot serve large. house falls back from large to small."
            in status["verdict"]["summary"]
        )
        assert "small still answers" in status["verdict"]["advice"]
        status, reply = board.request("POST", "/v1/chat/completions", HELLO | {"model": "large"})
        assert (status, "are missing without desktop" in reply["error"]["message"]) == (503, True)
        assert board.request("POST", "/v1/embeddings", {"model": "house", "input": "a"})[0] == 503
        for command in ["status"], ["model", "list"]:
            coeld(*command, "--config", board.config)
            assert "by small: large does not fit" in " ".join(capsys.readouterr().out.split())
        with streaming(board, "/metrics", None, "GET") as metrics:
            assert (
                b'coeld_fallbacks_total{alias="house"} %d' % (1 + len(TOO_LONG)) in metrics.read()
            )
        coeld("ask", "Hi", "--model=house", "--max-tokens=2", "--stats", "--config", board.config)
        assert "small, 2 tokens" in capsys.readouterr().err
        status, reply = board.request("DELETE", "/api/delete", {"model": "small"})
        assert (status, "The alias house needs small" in reply["error"]) == (400, True)

        desktop.start()
        board.wait(lambda _: answered_by(board) == "large")
        desktop.terminate(signal.SIGTERM)
        board.wait(lambda _: answered_by(board) == "small" and not desktop.up)


@pytest.mark.slow
def test_a_store_full_of_spare_copies_makes_room_for_a_new_fallback(tmp_path: Path) -> None:
    store, own = Store(tmp_path / "store"), Store(tmp_path / "empty")
    sizes = {"large": {"width": 16384}, "small": {"width": 2048}, "wide": {"width": 32768}}
    for name, size in sizes.items():
        import_file(store, write_tiny_llama(tmp_path / f"{name}.gguf", **size), name)
    disk_mb = sum(blob.bytes for blob in store.manifest("large").blobs()) * 3 // 4 // 10**6
    small = {"memory": {"budget_mb": 2, "offload": False}, "device": {"disk_mb": disk_mb}}
    small["network"] = {"host": "127.0.0.2"}  # devices at one address may share their store
    import_file(store, write_tiny_llama(tmp_path / "tiny.gguf"), "tiny")
    with house(tmp_path, store, ("large", "tiny"), small, {"memory": {"budget_mb": 100}}) as pair:
        board, blobs = pair[0], store.manifest("small").blobs()
        board.wait(lambda _: disk_mb * 10**6 - own.used_bytes() < sum(b.bytes for b in blobs))
        options = "--fallback=small", "--fallback=wide", "--config", board.config
        coeld("model", "cp", "large", "house", *options)
        board.wait(lambda _: all(map(own.has, blobs)))
        board.wait(lambda status: status["fallbacks"][0]["not_stored"].keys() == {"wide"})
        assert own.used_bytes() <= disk_mb * 10**6


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.full
def test_a_conversation_with_trained_models_outlasts_the_desktop(
    tmp_path: Path, granite_store: Store, real_store: Store
) -> None:
    store, (port,) = linked(granite_store, tmp_path / "store"), free_ports(1)
    default = {"model": {"name": "house"}}
    small = default | {"memory": {"budget_mb": 300}, "api": {"tcp_port": port}}
    large = default | {"memory": {"budget_mb": 2500}}
    messages = [
        {"role": "user", "content": "What time is it?"},
        {"role": "assistant", "reasoning_content": "I need the clock.", "tool_calls": [CALL]},
        {"role": "tool", "tool_call_id": "call_1", "content": "12:30"},
        {"role": "assistant", "content": "It is 12:30."},
    ]
    client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0)

    def ask(country: str, capital: str) -> str:
        messages.append({"role": "user", "content": f"What is the capital of {country}?"})
        options = {"tools": TOOLS, "tool_choice": "none", "temperature": 0, "max_tokens": 16}
        began_s = time.monotonic()
        reply = client.chat.completions.create(model="house", messages=messages, **options)
        messages.append(reply.choices[0].message.to_dict())
        print(f"{reply.model} after {time.monotonic() - began_s:.1f} s: {messages[-1]['content']}")
        assert capital in messages[-1]["content"]
        return reply.model

    with client, house(tmp_path, store, (GRANITE, SMOL), small, large) as (board, desktop):
        assert ask("France", "Paris") == GRANITE
        copied = board.wait(lambda status: not status["weights"]["missing_blobs"], 600)["weights"]
        with frozen(desktop):
            assert [ask("Italy", "Rome"), ask("Spain", "Madrid")] == [SMOL] * 2
            board.wait(lambda status: states(status)[GRANITE] == "closed")
        ask("Japan", "Tokyo")
        board.wait(answers(GRANITE))
        assert ask("Egypt", "Cairo") == GRANITE
        desktop.kill()
        assert ask("Germany", "Berlin") == SMOL
        desktop.start()
        board.wait(lambda _: answered_by(board) == GRANITE)
        assert ask("Greece", "Athens") == GRANITE
        status = board.status()
        assert status["weights"]["fetched_bytes"] == copied["fetched_bytes"]
        assert [each["relapses"] for each in status["node"]["members"]] == [0, 0]

        story = [{"role": "user", "content": "Tell a story."}]
        request = {"model": "house", "messages": story, "temperature": 0, "max_tokens": 48}
        text = client.chat.completions.create(**request).choices[0].message.content
        stream = client.chat.completions.create(**request, stream=True)
        chunks = [next(each for each in stream if each.choices[0].delta.content)]
        desktop.kill()
        assert ask("Russia", "Moscow") == SMOL
        chunks += stream
        assert "".join(each.choices[0].delta.content or "" for each in chunks) == text
        assert chunks[-1].x_coeld["answered_by_model"] == GRANITE
