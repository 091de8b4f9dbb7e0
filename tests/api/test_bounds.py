"""No route lets a small request take much memory, in the agent or in the engine."""

import contextlib
import json
import re
import resource
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import psutil
import pytest

from coeld.agent.api.token_lists import TOKENS_MAX
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons.agents import Daemon, UnixConnection, running, serving
from lab.models import tiny_gguf
from lab.models.importing import import_file
from lab.models.tiny_encoders import write_reranker
from tests.harness.amplifiers import ROUTES
from tests.harness.seeds import seeds

GROWTH_BYTES_MAX = 128_000_000
"""One request may add this much to the memory of either process."""
CAP_BYTES = 1_500_000_000
"""A process cannot grow by more, so that a failure of this test spares the machine."""
ENDLESS = {"GET /gossip"}
INDENTING = "{% if tools %}{{ tools | tojson(indent=4) }}{% endif %}"


@pytest.fixture(scope="module")
def device(tmp_path_factory) -> Iterator[Daemon]:
    folder = tmp_path_factory.mktemp("bounds")
    store = Store(folder / "store")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny_gguf, "CHAT_TEMPLATE", INDENTING + tiny_gguf.CHAT_TEMPLATE)
        tiny = tiny_gguf.write_tiny_llama(folder / "tiny.gguf", layers=1, context=4096)
    import_file(store, tiny, "tiny")
    wide = tiny_gguf.write_tiny_llama(folder / "wide.gguf", 1, 1280, 20, 2, width=64)
    import_file(store, wide, "wide")
    ranker = write_reranker(folder / "ranker")
    assert main(["model", "add", str(ranker), "--name", "ranker", "--store", str(store.root)]) == 0
    settings = {"memory": {"budget_mb": 100}, "engine": {"threads": 1}, "model": {"name": "tiny"}}
    one = Daemon(folder / "pi", store.root, **settings)
    with running(one, command=(sys.executable, "-m", "tests.fakes.run_listing_routes")):
        status = one.wait(serving)
        for pid in status["agent"]["pid"], status["engine"]["pid"]:
            cap = psutil.Process(pid).memory_info().data + CAP_BYTES
            resource.prlimit(pid, resource.RLIMIT_DATA, (cap, cap))
        yield one


def memory_bytes(pid: int, field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])


@contextlib.contextmanager
def within_bounds(device: Daemon, what: str, agent_bytes: int = GROWTH_BYTES_MAX) -> Iterator[None]:
    status, before = device.wait(serving), {}
    for name in "agent", "engine":
        pid = status[name]["pid"]
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
        before[name, pid] = memory_bytes(pid, "VmRSS")
    yield
    for (name, pid), size in before.items():
        most = agent_bytes if name == "agent" else GROWTH_BYTES_MAX
        assert memory_bytes(pid, "VmHWM") - size < most, f"the {name}, for {what}"


def send(device: Daemon, route: str, body: Any) -> tuple[int, bytes]:
    """Return the status and the beginning of the answer."""
    method, path = re.sub("{.*}", "a" * 4000, route).split()
    with contextlib.closing(UnixConnection(device.socket, 600)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        head = response.read(500)
        while route not in ENDLESS and response.read(1 << 20):
            pass
        return response.status, head


def test_every_route_has_requests_that_try_its_bounds(device: Daemon) -> None:
    assert {*(device.folder / "routes.txt").read_text().splitlines()} == ROUTES.keys()


@pytest.mark.parametrize("seed", seeds(range(9), quick=1, usual=2))
def test_a_small_request_takes_little_memory_on_every_route(device: Daemon, seed: int) -> None:
    for route, bodies in ROUTES.items():
        for number, body in enumerate(bodies(Random(f"{seed} {route}"))):
            with within_bounds(device, what := f"{route}, request {number} of seed {seed}"):
                status, head = send(device, route, body)
                assert status < 500, (what, head)


def test_a_schemas_descriptions_never_make_a_request_too_long(device: Daemon) -> None:
    ask = {"messages": [{"role": "user", "content": "a"}], "max_tokens": 1}
    ask |= {"json_schema": {"type": "string", "description": "word " * 2000}}
    status, answer = device.request("POST", "/v1/chat/completions", ask)
    assert (status, answer["usage"]["x_coeld"]["shortened_descriptions"]) == (200, True)


def test_only_valid_json_reaches_the_engine_undecoded(device: Daemon) -> None:
    def tokenized(text: bytes) -> tuple[int, Any]:
        return device.request("POST", "/tokenize", b'{"content": "%s"}' % text)

    for broken in b"\xff", b"\n", b"\x01", rb"\x", rb"\u12g4":
        assert tokenized(broken)[0] == 400, broken
    for lone in rb"\ud83d", rb"\ude00", b"\xed\xa0\xbd":
        assert tokenized(lone + b" and more") == tokenized("\ufffd and more".encode()), lone


@pytest.mark.slow
@pytest.mark.parametrize(
    ("chars", "last", "status"), [(8_000_000, "\n😀", 400), (TOKENS_MAX, "", 200)]
)
def test_tokenizing_has_a_limit(device: Daemon, chars: int, last: str, status: int) -> None:
    with within_bounds(device, "tokens", agent_bytes=50_000_000):
        found = send(device, "POST /tokenize", {"content": "1" * chars + last, "with_pieces": True})
    assert (found[0], b"Tokenize it in parts" in found[1]) == (status, status == 400)


def test_vectors_are_limited_by_their_values(device: Daemon) -> None:
    status, head = send(device, "POST /v1/embeddings", {"model": "wide", "input": ["a"] * 1639})
    assert (status, b"more than 1638 texts" in head) == (400, True)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/v1/embeddings", "/api/embed"])
def test_the_most_vectors_fit(device: Daemon, path: str) -> None:
    with within_bounds(device, path):
        assert send(device, f"POST {path}", {"model": "wide", "input": ["a"] * 1638})[0] == 200


@pytest.mark.slow
def test_a_stream_may_have_more_log_probabilities_than_a_whole_answer(device: Daemon) -> None:
    ask = {"messages": [{"role": "user", "content": "a"}], "ignore_eos": True, "max_tokens": 200}
    ask |= {"n": 32, "logprobs": True, "top_logprobs": 20}
    with within_bounds(device, "log probabilities"):
        status, head = send(device, "POST /v1/chat/completions", ask)
        assert (status, b"131072 log probabilities" in head) == (400, True)
        completed = device.status()["api"].get("completed", 0)
        send(device, "POST /v1/chat/completions", ask | {"stream": True})
        assert device.status()["api"]["completed"] == completed + 1
        assert send(device, "POST /v1/chat/completions", ask | {"max_tokens": 195})[0] == 200


def test_stored_responses_cannot_be_multiplied_or_piled_up(device: Daemon) -> None:
    ask = {"input": "a", "max_output_tokens": 500, "ignore_eos": True, "top_logprobs": 5}
    item = device.request("POST", "/v1/responses", ask)[1]["output"][0]["id"]
    with within_bounds(device, "stored responses"):
        status, head = send(device, "POST /v1/responses", {"input": [{"id": item}] * 4000})
        assert (status, b"bytes of stored items" in head) == (400, True)
        idents = []
        for _ in range(3):  # each is 0.3 MB of JSON, and 7 MB of objects
            ask = {"input": "a", "max_output_tokens": 1, "metadata": {"a": [{}] * 100_000}}
            idents.append(device.request("POST", "/v1/responses", ask)[1]["id"])
    assert [send(device, f"GET /v1/responses/{one}", None)[0] for one in idents] == [404, 200, 200]
