"""An alias's defaults reach a trained model through every protocol."""

import os
import shutil
import subprocess

import httpx
import ollama
import pytest

from coeld.store.store import Store
from tests.harness.served import serve

pytestmark = [pytest.mark.model, pytest.mark.swarm]
MODEL = "smollm2-135m-instruct"
ALIAS = "me/biscuit:v1"
SYSTEM = "Your name is Biscuit."
QUESTION = [{"role": "user", "content": "What is your name?"}]
OPTIONS = {"temperature": 0, "num_predict": 8}


@pytest.fixture(scope="module")
def url(tmp_path_factory, real_store):
    """Aliases are written to the store, so this daemon has its own."""
    folder = tmp_path_factory.mktemp("aliases")
    store, manifest = Store(folder / "store"), real_store.manifest(MODEL)
    with store.lock():
        for ref in manifest.blobs():
            shutil.copy(real_store.blob_path(ref), store.blob_path(ref))
        store.save(manifest)
    yield from serve(folder, store, MODEL, 600, 512)


@pytest.fixture
def client(url):
    with ollama.Client(url) as client:
        client.create(ALIAS, from_=MODEL, system=SYSTEM, parameters=OPTIONS)
        yield client
        client.delete(ALIAS)


def test_all_protocols_answer_as_if_the_defaults_had_been_sent(client, url):
    def post(path, **body):
        return httpx.post(url + path, json={"model": ALIAS, **body}, timeout=60).json()

    sent = client.chat(MODEL, [{"role": "system", "content": SYSTEM}, *QUESTION], options=OPTIONS)
    assert "Biscuit" in sent.message.content
    assert {
        client.chat(ALIAS, QUESTION).message.content,
        client.generate(ALIAS, QUESTION[0]["content"]).response,
        post("/v1/chat/completions", messages=QUESTION)["choices"][0]["message"]["content"],
        post("/v1/responses", input=QUESTION)["output"][0]["content"][0]["text"],
        post("/v1/messages", messages=QUESTION, max_tokens=8)["content"][0]["text"],
    } == {sent.message.content}
    counted = post("/v1/messages/count_tokens", messages=QUESTION)
    assert counted["input_tokens"] == sent.prompt_eval_count
    assert post("/tokenize", messages=QUESTION)["count"] == sent.prompt_eval_count


def test_an_alias_is_listed_as_written_and_shows_what_it_inherits(client):
    client.create(ALIAS, from_=ALIAS, parameters={"stop": ["\n"], "num_predict": -1})
    assert ALIAS in [model.model for model in client.list().models]
    shown = client.show(ALIAS)
    assert shown.modelfile == (
        f'FROM {MODEL}\nSYSTEM {SYSTEM}\nPARAMETER temperature 0.0\nPARAMETER stop """\n"""\n'
    )
    assert shown.modelinfo["general.parameter_count"] == pytest.approx(134_515_008, rel=1e-3)
    assert shown.details.quantization_level.startswith("Q8")
    assert client.show(MODEL).modelfile == f"FROM {MODEL}\n"


def test_what_has_no_effect_is_refused_or_reported(client):
    for fields, words in (
        ({"template": "Q: {{ .Prompt }} A:"}, "own chat template"),
        ({"adapters": {"a.gguf": "sha256:0"}}, "LoRA"),
        ({"quantize": "q4_0"}, "--bits"),
        ({"parameters": {"mirostat": 2}}, "mirostat"),
        ({"parameters": {"top_p": 7}}, "top_p"),
        ({"system": "x" * 40_000}, "Shorten"),
    ):
        with pytest.raises(ollama.ResponseError, match=words):
            client.create(ALIAS, from_=MODEL, **fields)
    first, last = client.create(ALIAS, from_=MODEL, parameters={"num_gpu": 9}, stream=True)
    assert (first.status, last.status) == ("ignoring num_gpu: it has no effect", "success")


def test_lines_that_stand_for_the_models_own_format_are_accepted_with_a_note(client, url):
    for template in "{{ .Prompt }}", "{{.Prompt}}\n", client.show(MODEL).template:
        body = {"model": "cook", "from": MODEL, "stream": False, "template": template}
        reply = httpx.post(f"{url}/api/create", json=body | {"renderer": "x", "parser": "x"})
        assert reply.json()["x_coeld"]["ignored"] == ["template", "renderer", "parser"]
    client.delete("cook")


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("ollama"), reason="needs the ollama command")
def test_the_ollama_command_creates_shows_and_runs_an_alias(client, url, tmp_path):
    def run(*words):
        env = os.environ | {"OLLAMA_HOST": url, "HOME": str(tmp_path)}
        return subprocess.run(
            ["ollama", *words], cwd=tmp_path, env=env, input="", capture_output=True, text=True
        )

    modelfile = run("show", "--modelfile", ALIAS).stdout.replace("Biscuit", "Pickle")
    (tmp_path / "Modelfile").write_text(modelfile)
    assert run("create", ALIAS).returncode == 0
    assert run("show", "--modelfile", ALIAS).stdout == modelfile
    assert "Pickle" in run("run", ALIAS, "What is your name?").stdout
    assert {"134.48M", "Pickle."} <= {*run("show", ALIAS).stdout.split()}
    (tmp_path / "model.gguf").write_bytes(b"GGUF" + bytes(50 << 20))
    (tmp_path / "Modelfile").write_text("FROM ./model.gguf")
    assert "coeld model add" in run("create", ALIAS).stderr


def test_an_alias_is_listed_as_running_once_it_has_been_asked_for(client):
    client.create("brief", from_=MODEL, parameters={"num_ctx": 128, "num_predict": 1})

    def running():
        return {one.model: one.context_length for one in client.ps().models}

    assert "brief:latest" not in running()
    client.chat("brief", QUESTION)
    assert running().items() >= {f"{MODEL}:latest": 512, "brief:latest": 128}.items()
    client.delete("brief")
    assert "brief:latest" not in running()
