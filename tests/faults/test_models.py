"""Two real daemons serve whatever either of them has installed."""

import json
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from coeld.diagnosis.verdict import UNLOADED
from coeld.store.store import Store
from coeld.wire.demand import SLOTS_MAX
from coeld.wire.workload import DEFAULT_WORKLOAD
from lab.daemons.agents import DAEMON, Daemon, running, serving
from lab.daemons.driver import free_ports
from lab.daemons.several_models import coeld, states, streaming, swarm_of
from lab.models.importing import import_file, linked
from lab.models.tiny_encoders import GOLDEN, TEXTS, write_encoder, write_reranker
from lab.models.tiny_gguf import write_tiny_llama
from tests.fakes.agents import Device
from tests.fakes.fake_model import install

pytestmark = pytest.mark.swarm
ASKED = {"prompt": "One two three", "temperature": 0, "max_tokens": 12}
(PORT,) = free_ports(1)
SHORT_PERIODS = """
import sys
from coeld.swarm.perception import workload
from coeld.ui.cli import main
workload.PERIOD_S = 0.1
sys.exit(main(sys.argv[1:]))
"""


def complete(device: Device, model: str | None) -> str:
    status, answer = device.request("POST", "/v1/completions", ASKED | {"model": model})
    assert status == 200, answer
    assert answer["model"] == (model or "tiny")
    return answer["choices"][0]["text"]


def listed(device: Device) -> list[str]:
    return [model["id"] for model in device.request("GET", "/v1/models")[1]["data"]]


@pytest.fixture(scope="module")
def pair(tmp_path_factory, tiny_store: Store, tiny_next_gguf: Path) -> Iterator[list[Device]]:
    """The first has "tiny"; the second has "other" and the embedding model "mpnet"."""
    folder = tmp_path_factory.mktemp("pair")
    first, second = linked(tiny_store, folder / "s0"), Store(folder / "s1")
    with swarm_of(folder, [first.root, second.root], PORT, memory={"budget_mb": 100}) as devices:
        devices[1].wait(serving)
        import_file(second, tiny_next_gguf, "other")
        coeld("model", "add", write_encoder(folder / "mpnet", "mpnet"), "--store", second.root)
        devices[0].wait(lambda status: [len(m["devices"]) for m in status["models"]] == [2, 1, 2])
        coeld("model", "rm", "mpnet", "--store", first.root)  # so that its requests are forwarded
        devices[0].wait(lambda status: len(status["models"][2]["devices"]) == 1)
        yield devices


def test_all_list_and_serve_what_one_has_installed(pair: list[Device]) -> None:
    assert [listed(device) for device in pair] == [["tiny", "other", "mpnet"]] * 2
    tags = pair[0].request("GET", "/api/tags")[1]["models"]
    assert [model["name"] for model in tags] == ["tiny:latest", "other:latest", "mpnet:latest"]
    texts = {name: {complete(device, name) for device in pair} for name in ("other", "tiny", None)}
    assert texts["other"] != texts["tiny"] == texts[None]
    assert [len(each) for each in texts.values()] == [1, 1, 1]
    for device in pair:
        status = device.wait(lambda status: states(status)["other"] == "open")
        assert (status["engine"]["model"], status["engine"]["restarts"]) == ("tiny", 0)


def test_an_alias_of_another_devices_model_is_known_to_both(pair: list[Device]) -> None:
    coeld("model", "cp", "mpnet", "ada", "--config", pair[0].config)
    body = {"model": "ada", "input": ""}
    for device in pair:
        device.wait(lambda status: status["models"][-1]["aliases"] == ["ada"])
        assert device.request("POST", "/api/show", body)[1]["capabilities"] == ["embedding"]
    pair[1].wait(lambda _: (pair[1].folder.parent / "s1" / "aliases.json").exists())
    coeld("model", "rm", "ada", "--config", pair[1].config)
    for device in pair:
        device.wait(lambda status: not status["models"][-1]["aliases"])


def test_keep_alive_opens_and_closes_a_model(pair: list[Device]) -> None:
    def keep(device: Device, keep_alive: object) -> str:
        body = {"model": "other:latest", "keep_alive": keep_alive}
        return device.request("POST", "/api/generate", body)[1]["done_reason"]

    def running() -> dict[str, str]:
        return {m["name"]: m["expires_at"] for m in pair[0].request("GET", "/api/ps")[1]["models"]}

    assert [keep(device, 0) for device in pair] == ["unload"] * 2
    pair[0].wait(lambda status: states(status)["other"] == "closed")
    assert keep(pair[0], "1h") == "load"
    assert running()["other:latest"] < running()["tiny:latest"]
    keep(pair[0], "200ms")
    for device in pair:
        device.wait(lambda status: states(status)["other"] == "closed")
    assert [*running()] == ["tiny:latest"]


def test_an_embedding_model_is_reached_from_both_and_runs_on_one(pair: list[Device]) -> None:
    body = {"model": "mpnet", "input": ["plums", "pears " * 500]}
    here = pair[1].request("POST", "/v1/embeddings", body | {"truncate": True})[1]
    there = pair[0].request("POST", "/api/embed", body)[1]
    vectors = np.array([row["embedding"] for row in here["data"]])
    lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
    assert not np.allclose(lengths, 1), "this model does not normalize, but /api/embed does"
    assert np.allclose(there["embeddings"], vectors / lengths, atol=1e-6)
    assert there["x_coeld"]["truncated"] == [1]
    assert [states(device.status())["mpnet"] for device in pair] == ["closed", "open"]
    status, refusal = pair[0].request("POST", "/v1/embeddings", body)
    assert (status, refusal["error"]["param"]) == (400, "input[1]")
    assert pair[0].request("POST", "/v1/embeddings", body | {"input": ["a"] * 2049})[0] == 400
    assert pair[0].request("POST", "/api/embed", {"model": "mpnet", "keep_alive": 0})[0] == 200
    assert states(pair[1].status())["mpnet"] == "closed"


def test_embeddings_truncate_on_request_and_report_ignored_fields(pair: list[Device]) -> None:
    def embed(path: str = "/v1/embeddings", **fields: object) -> dict:
        return pair[0].request("POST", path, {"input": "pears " * 500} | fields)[1]

    assert embed()["error"]["code"] == "context_length_exceeded"
    assert "is longer than" in embed("/api/embed", truncate=False)["error"]
    assert embed(truncate_prompt_tokens=-1) == embed(truncate=True)
    short = embed(truncate_prompt_tokens=16, truncation_side="left", user="me")
    assert short["usage"]["prompt_tokens"] == 16
    assert short["x_coeld"] == {"truncated": [0], "ignored_fields": ["truncation_side"]}
    pair[0].wait(lambda _: re.search(r"1 text, 16 tokens.*, 1 truncated", pair[0].log))
    assert embed(truncate_prompt_tokens=1)["error"]["param"] == "truncate_prompt_tokens"
    strict = {"x_coeld": {"strict": True}, "truncate": True}
    assert embed(**strict)["x_coeld"] == {"truncated": [0]}
    assert embed(**strict, truncation_side="left")["error"]["param"] == "truncation_side"
    unread = embed("/api/embed", encoding_format="base64", options={"num_ctx": 8, "seed": 1})
    assert unread["x_coeld"]["ignored_fields"] == ["encoding_format", "options.seed"]


def test_embeddings_without_model_empty_inputs_and_dimensions(pair: list[Device]) -> None:
    def embed(path: str, **body: object) -> dict:
        return pair[0].request("POST", path, body)[1]

    found = embed("/api/embed", input=["plums", "", " "])
    whole, empty, blank = found["embeddings"]
    assert (found["model"], len(whole), empty) == ("mpnet", 32, blank)
    assert embed("/api/embed", input=[]) == {"model": "mpnet", "embeddings": []}
    assert embed("/api/embeddings", prompt="")["embedding"] == []
    for model in ("mpnet", "tiny"):
        assert embed("/v1/embeddings", model=model, input=[])["data"] == []
        assert len(embed("/v1/embeddings", model=model, input=["a", ""])["data"]) == 2
        for wrong in (0, 9999):
            refusal = embed("/v1/embeddings", model=model, input="a", dimensions=wrong)
            assert refusal["error"]["param"] == "dimensions"
    (short,) = embed("/v1/embeddings", input="plums", dimensions=8)["data"]
    assert np.allclose(short["embedding"], whole[:8] / np.linalg.norm(whole[:8]), atol=1e-6)
    assert embed("/api/embed", input="plums", dimensions=8)["embeddings"] == [short["embedding"]]
    assert embed("/v1/embeddings")["error"]["param"] == "input"


def test_a_reranker_serves_both_formats(pair: list[Device], tmp_path) -> None:
    def rerank(path: str = "/v1/rerank", **body: object) -> Any:
        return pair[0].request("POST", path, {"query": TEXTS[1]} | body)[1]

    assert "tiny is not a reranker. Install one" in rerank(documents=["a"])["error"]["message"]
    store = pair[1].status()["agent"]["store_dir"]
    coeld("model", "add", write_reranker(tmp_path / "ranks"), "--bits", 32, "--store", store)
    pair[0].wait(lambda status: "ranks" in states(status))
    with np.load(GOLDEN) as golden:
        logits = golden["bert-reranker"][: len(TEXTS)]
    order = np.argsort(-logits).tolist()
    found = rerank(documents=[{"text": TEXTS[0]}, *TEXTS[1:]], top_n=3, truncate=True)
    assert [(r["index"], r["document"]["text"]) for r in found["results"]] == [
        (index, TEXTS[index]) for index in order[:3]
    ]
    scores = [row["relevance_score"] for row in found["results"]]
    assert np.allclose(scores, 1 / (1 + np.exp(-logits[order[:3]])), atol=1e-5)
    assert (found["model"], found["x_coeld"]["truncated"]) == ("ranks", [3])
    assert rerank("/rerank", texts=TEXTS, raw_scores=True, truncate=True) == [
        {"index": index, "score": pytest.approx(logits[index], abs=1e-4)} for index in order
    ]
    (bare,) = rerank(documents=["a"], return_documents=False)["results"]
    assert [*bare] == ["index", "relevance_score"]
    assert rerank(documents=[])["results"] == []
    assert rerank(documents=["a"], priority=1)["x_coeld"]["ignored_fields"] == ["priority"]
    assert rerank(documents=TEXTS)["error"]["param"] == "documents[3]"
    assert "Name one of: ranks" in rerank(documents=["a"], model="mpnet")["error"]["message"]
    refusal = pair[0].request("POST", "/api/embed", {"model": "ranks", "input": "a"})[1]
    assert "ranks is not an embedding model. Name one of: mpnet" in refusal["error"]
    with streaming(pair[1], "/api/delete", {"model": "ranks"}, "DELETE") as removal:
        assert removal.status == 200
    pair[0].wait(lambda status: "ranks" not in states(status))


def test_wrong_models_are_refused_with_the_right_ones(pair: list[Device]) -> None:
    chat = {"messages": [{"role": "user", "content": "hi"}]}
    status, refusal = pair[0].request("POST", "/v1/chat/completions", chat | {"model": "gpt-5"})
    assert (status, "tiny, other, mpnet" in refusal["error"]["message"]) == (404, True)
    status, refusal = pair[0].request("POST", "/api/chat", chat | {"model": "mpnet"})
    assert (status, "is an embedding model" in refusal["error"]) == (400, True)
    assert pair[0].request("POST", "/api/chat", {"model": "tiny", "keep_alive": "soon"})[0] == 400


def test_the_default_model_is_unloaded_until_the_next_request(pair: list[Device]) -> None:
    body = {"model": "tiny", "keep_alive": 0}
    guest = pair[0].request("POST", "/keys", {"add": "guest"})[1]["key"]
    with closing(HTTPConnection("127.0.0.1", PORT, timeout=120)) as connection:
        headers = {"Authorization": f"Bearer {guest}"}
        connection.request("POST", "/api/generate", json.dumps(body), headers)
        refusal = connection.getresponse()
        assert (refusal.status, b"as their default: d1" in refusal.read()) == (400, True)
    assert pair[0].request("POST", "/keys", {"remove": "guest"})[0] == 200

    status, reply = pair[0].request("POST", "/api/generate", body)
    assert (status, reply["done_reason"]) == (200, "unload")
    for device in pair:
        status = device.wait(lambda status: states(status)["tiny"] == "closed")
        assert "engine" not in [check["name"] for check in status["advice"]]
    assert complete(pair[1], None) == complete(pair[0], None)


def test_nothing_is_written_where_a_store_was_unmounted(pair: list[Device]) -> None:
    for device in pair:
        device.request("POST", "/api/generate", {"model": "other", "keep_alive": 0})
    status = pair[0].wait(lambda status: states(status)["other"] == "closed")
    root = Path(status["agent"]["store_dir"])
    disk = root.rename(root.with_name("disk"))
    root.mkdir()
    pair[0].wait(lambda status: "is gone" in str(status["advice"]))
    status, refusal = pair[0].request("POST", "/api/pull", {"model": "org/name"})
    assert (status, "is gone" in refusal["error"]) == (503, True)
    with streaming(pair[1], "/v1/completions", ASKED | {"model": "other", "stream": True}):
        pair[0].wait(lambda _: "stays without other for now: the store" in pair[0].log)
    assert [*root.iterdir()] == []
    disk.replace(root)
    pair[0].wait(lambda status: "is gone" not in str(status["advice"]))
    complete(pair[0], "other")


def test_a_model_that_is_removed_in_mid_answer_finishes_it(pair: list[Device]) -> None:
    long = ASKED | {"model": "other", "max_tokens": 200, "n": 4, "temperature": 1, "stream": True}
    with streaming(pair[0], "/v1/completions", long) as answer:
        answer.readline()
        with streaming(pair[1], "/api/delete", {"model": "other"}, "DELETE") as removal:
            assert removal.status == 200
        assert [listed(device) for device in pair] == [["tiny", "mpnet"]] * 2
        assert answer.read().endswith(b"data: [DONE]\n\n")
    for device in pair:
        store = Store(Path(device.status()["agent"]["store_dir"]))
        device.wait(lambda _, store=store: store.names() == ["tiny"])


def test_the_models_of_a_device_that_is_away_stay_listed(pair: list[Device]) -> None:
    body, name = {"model": "mpnet", "input": "plums"}, pair[1].status()["node"]["me"]
    name = next(m["name"] for m in pair[0].status()["node"]["members"] if m["node"] == name)
    pair[1].kill()
    pair[0].wait(lambda status: any(not m["devices"] for m in status["models"]))
    for asked in (body, {"input": "plums"}):
        status, refusal = pair[0].request("POST", "/api/embed", asked)
        assert (status, f"mpnet is on {name}, which is asleep" in refusal["error"]) == (503, True)
    assert "mpnet" in listed(pair[0])
    assert pair[0].request("POST", "/api/show", body)[1]["capabilities"] == ["embedding"]
    pair[1].start(DAEMON)
    pair[1].wait(serving)
    pair[0].wait(lambda status: all(model["devices"] for model in status["models"]))
    assert pair[0].request("POST", "/api/embed", body)[0] == 200


@pytest.mark.slow
@pytest.mark.timing
def test_two_clients_take_turns_where_one_model_fits(tmp_path: Path) -> None:
    store = Store(tmp_path / "store")
    for seed, (name, layers) in enumerate((("tiny", 24), ("other", 24), ("huge", 120))):
        import_file(store, write_tiny_llama(tmp_path / "x.gguf", layers, seed=seed), name)
    memory = {"budget_mb": 2, "narrow": False, "offload": False}
    with swarm_of(tmp_path, [store.root, tmp_path / "empty"], memory=memory) as devices:
        texts = {name: complete(devices[0], name) for name in ("other", "tiny")}
        status, refusal = devices[1].request("POST", "/v1/completions", ASKED | {"model": "huge"})
        assert (status, refusal["error"]["missing_bytes"] > 0) == (503, True)
        assert states(devices[0].status()) == {"tiny": "open", "other": "closed", "huge": "closed"}
        before, answers, until_s = devices[0].log.count("opening"), Counter(), time.monotonic() + 40

        def client(device: Device, name: str) -> None:
            while time.monotonic() < until_s:
                with streaming(device, "/v1/completions", ASKED | {"model": name}) as answer:
                    answers[name, json.load(answer)["choices"][0]["text"]] += 1

        clients = [
            threading.Thread(target=client, args=c) for c in zip(devices, texts, strict=True)
        ]
        for thread in clients:
            thread.start()
        for thread in clients:
            thread.join()
        switches = devices[0].log.count("opening") - before
    assert answers.keys() == texts.items()
    assert 2 <= switches <= 6
    assert min(answers.values()) > 2 * switches


@pytest.mark.slow
def test_a_request_waits_with_signs_of_life_until_a_model_is_idle(tmp_path: Path) -> None:
    *names, last = (install(tmp_path / "store", f"m{i}", i).name for i in range(SLOTS_MAX + 1))
    device = Device(tmp_path / "one", tmp_path / "store", memory={"budget_mb": 100})

    def asking(model: str, prompt: str) -> AbstractContextManager[HTTPResponse]:
        return streaming(
            device, "/v1/completions", {"model": model, "prompt": prompt, "stream": True}
        )

    def waiting(status: dict) -> int:
        return sum(model["waiting"] for model in status["models"])

    with running(device), ExitStack() as busy:
        device.wait(serving)
        answers = [busy.enter_context(asking(name, "silent")) for name in names[1:]]
        with ExitStack() as first:
            first.enter_context(asking(names[0], "silent"))
            with asking(last, "hello") as leaves:
                assert b'"finish_reason":null' in leaves.readline()
                assert waiting(device.status()) == 1
            device.wait(lambda status: not waiting(status))
            answers.append(busy.enter_context(asking(last, "hello")))
        assert answers[-1].read().endswith(b"data: [DONE]\n\n")
        assert [name for name, state in states(device.status()).items() if state == "closed"] == [
            "m0"
        ]


def test_a_request_without_a_model_gets_no_persona_and_no_chat_models_vectors(tmp_path) -> None:
    for name in "tiny", "small":
        install(tmp_path / "store", name)
    device = Device(tmp_path / "one", tmp_path / "store")
    with running(device):
        device.wait(serving)
        coeld("model", "cp", "tiny", "house", "--fallback=small", "--config", device.config)
        device.wait(lambda _: listed(device) == ["house", "tiny", "small"])
        coeld("model", "cp", "house", "house", "--system=Be a cat.", "--config", device.config)
        device.wait(lambda _: listed(device) == ["tiny", "small", "house"])
        for path in "/v1/embeddings", "/api/embed":
            status, refusal = device.request("POST", path, {"input": "a"})
            assert (status, "not an embedding model. Install one" in str(refusal)) == (400, True)


@pytest.mark.slow
def test_coeld_model_rm_waits_for_answers(tmp_path: Path) -> None:
    install(tmp_path / "store")
    device, store = Device(tmp_path / "one", tmp_path / "store"), Store(tmp_path / "store")
    command = sys.executable, "-m", "coeld", "model", "rm", "tiny", "--config", device.config
    with running(device), ExitStack() as stack:
        device.wait(serving)
        with streaming(device, "/v1/completions", {"prompt": "silent", "stream": True}):
            removal = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE))
            assert b"waiting for the answers" in removal.stderr.readline()
            assert store.names() == ["tiny"]
        assert (removal.wait(60), store.names()) == (0, [])


@pytest.mark.slow
def test_idle_models_close_and_their_workload_is_remembered(tmp_path, tiny_store: Store) -> None:
    store = linked(tiny_store, tmp_path / "store")
    coeld("model", "add", write_encoder(tmp_path / "mpnet", "mpnet"), "--store", store.root)
    device = Daemon(tmp_path / "d", store.root, memory={"budget_mb": 100}, model={"idle_s": 0.5})
    with running(device, command=(sys.executable, "-c", SHORT_PERIODS, "up", "--config")):
        device.wait(lambda status: status["engine"]["trouble"] == UNLOADED)
        body = {"model": "mpnet", "input": "plums", "keep_alive": -1}
        assert device.request("POST", "/api/embed", body)[0] == 200
        for _ in range(30):
            complete(device, None)
            workload = device.status()["node"]["routes"]["workload"]
            if workload and workload["answer_tokens"] < DEFAULT_WORKLOAD.answer_tokens:
                break
            device.wait(lambda status: states(status)["tiny"] == "closed")
        else:
            pytest.fail(f"short answers have not shown in the workload: {workload}")
        device.wait(lambda status: {*states(status).values()} == {"closed"})
