"""Sources as people type them: hub names and URLs, quantization tags, Ollama's models."""

import hashlib
import json
from pathlib import Path

import pytest

from coeld.errors import BadModelFile, ModelError, UnknownModel, UnsupportedModel
from coeld.importing.install import usable_source
from coeld.importing.sources.hub_reference import HubReference, select_gguf
from coeld.importing.sources.names import name_after
from coeld.importing.sources.resolve import resolve
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.models.tiny_gguf import write_tiny_llama

PAGE = "https://huggingface.co/Org/M-GGUF"
LIBRARY = "manifests/registry.ollama.ai/library"


@pytest.fixture(autouse=True)
def ollama(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "ollama" / "blobs").mkdir(parents=True)
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "ollama"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "ollama"


@pytest.mark.parametrize(
    ("text", "revision", "selector", "name"),
    [
        ("Org/M-GGUF", "main", "", "m"),
        ("Org/M-GGUF:Q4_K_M\n", "main", "Q4_K_M", "m-q4_k_m"),
        ("hf:Org/M-GGUF@refs/pr/1:q8_0", "refs/pr/1", "q8_0", "m-q8_0"),
        ("hf://Org/M-GGUF/m.Q4_0.gguf", "main", "m.Q4_0.gguf", "m.q4_0"),
        ("hf.co/Org/M-GGUF:latest", "main", "", "m"),
        (f"{PAGE}/#usage", "main", "", "m"),
        (f"{PAGE}/tree/refs%2Fpr%2F1", "refs/pr/1", "", "m"),
        (f"{PAGE}/blob/v1/config.json", "v1", "", "m"),
        (f"{PAGE}?show_file_info=x.gguf", "main", "x.gguf", "x"),
        (f"{PAGE}/resolve/v1/a/x.gguf?download=true", "v1", "a/x.gguf", "x"),
    ],
)
def test_hub_references(text: str, revision: str, selector: str, name: str) -> None:
    source = resolve(text)
    assert source.location == HubReference("Org/M-GGUF", revision, selector)
    assert name_after(source.label) == name


@pytest.mark.parametrize(
    "text", ["", "mixtral", "a/b/c", "../etc", "a/b@", "a/b@x y", "a/b@x/../y", "a/\n", "a/b:"]
)
def test_what_is_no_hub_name_is_refused_without_asking(text: str) -> None:
    with pytest.raises(ModelError, match="does not name a model on the hub"):
        resolve(f"hf:{text}")


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("models/m.gguf", "no such file"),
        ("./a/b", "no such file"),
        ("https://example.invalid/m.gguf", "download the file"),
        ("qwen3:30b", "Ollama has no model .*hf:"),
        ("granite", "similar: granite-3.1-1b-a400m, granite-3.1-3b-a800m.*hf:"),
    ],
)
def test_an_unknown_source_gets_advice_for_its_kind(text: str, says: str) -> None:
    with pytest.raises(ModelError, match=says):
        resolve(text)


def test_an_existing_folder_is_not_taken_for_a_repository() -> None:
    Path("org/name").mkdir(parents=True)
    assert resolve("org/name").location == Path("org/name")
    assert resolve("org/name/..").label == "org"


@pytest.mark.parametrize(
    ("selector", "chosen", "others"),
    [
        ("", "m-Q4_K_M", "m-Q8_0 m-UD-Q4_K_M"),
        ("", "m-IQ3_S", "mmproj-Q8_0 m-imatrix"),
        ("Q4_K_M", "UD-Q4_K_M/m-UD-Q4_K_M", "MTP/mtp-m-Q4_K_M MTP/m-shared-Q4_K_M"),
        ("", "m-UD-IQ4_XS", "MTP/mtp-m-Q4_K_M MTP/m-shared-Q4_K_M"),
        ("Q8_0", "m-MTP-Q8_0", "dflash-m-Q8_0"),
        ("mtp-m-Q8_0", "MTP/mtp-m-Q8_0", "m-Q8_0"),
        ("q2_k", "m.Q2_K", "m.Q2_K_L m-UD-Q2_K_XL"),
        ("F16", "m-f16", "m-BF16 mmproj-F16"),
        ("Q4_0", "m-Q4_0", "m-QAD-Q4_0"),
        ("QAD-Q4_0", "m-QAD-Q4_0", "m-Q4_0"),
        ("Q4_0", "m-qat-q4_0", "m-Q8_0 mmproj-m-qat-q4_0"),
        ("Q4_K_XL", "m-UD-Q4_K_XL", "m-Q4_K_M"),
        ("Q4_0", "m-Q4_0", "m-Q4_0_4_4 m-Q4_0-00001-of-00002"),
        ("a/m-00002-of-00002.gguf", "a/m-00001-of-00002 a/m-00002-of-00002", "b/m"),
    ],
)
def test_a_selector_picks_one_model(selector: str, chosen: str, others: str) -> None:
    files = [f"{stem}.gguf" for stem in f"{others} {chosen}".split()]
    found = select_gguf(HubReference("a/b", selector=selector), files)
    assert found == [f"{stem}.gguf" for stem in chosen.split()]


def test_an_ambiguous_selector_lists_the_candidates() -> None:
    with pytest.raises(UnknownModel, match=r"several .* 1b-Q8_0\.gguf, 3b-Q8_0\.gguf"):
        select_gguf(HubReference("a/b", selector="Q8_0"), ["1b-Q8_0.gguf", "3b-Q8_0.gguf"])


def blob(root: Path, data: bytes) -> str:
    digest = hashlib.sha256(data).hexdigest()
    (root / "blobs" / f"sha256-{digest}").write_bytes(data)
    return f"sha256:{digest}"


def pull(root: Path, where: str, **layers: bytes) -> Path:
    listed = [
        {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": blob(root, data)}
        for kind, data in layers.items()
    ]
    (root / where).parent.mkdir(parents=True)
    (root / where).write_text(json.dumps({"schemaVersion": 2, "layers": listed}))
    return root / where


@pytest.mark.parametrize(
    ("where", "text"),
    [
        (f"{LIBRARY}/tiny/latest", "tiny"),
        (f"{LIBRARY}/tiny/1b-q4_K_M", "ollama:Tiny:1b-q4_k_m"),
        (f"{LIBRARY}/tiny/1b", f"ollama/{LIBRARY}/tiny/1b"),
        ("manifests-v2/ollama.com/me/tiny/latest", "me/tiny:latest"),
        ("manifests/hf.co/Org/M-GGUF/Q8_0", "hf.co/Org/M-GGUF:Q8_0"),
    ],
)
def test_ollamas_models_are_found(ollama: Path, where: str, text: str) -> None:
    pull(ollama, where, template=b"text", model=b"weights")
    assert resolve(text).location.read_bytes() == b"weights"


def test_ollamas_copy_of_a_chat_model_comes_before_the_catalogues(ollama: Path) -> None:
    assert resolve("llama3.2:3b").entry.name == "llama-3.2-3b-instruct"
    assert resolve("qwen3-coder-next:q8_0").entry.name == "qwen3-coder-next-q8_0"
    for where in ("llama3.2/3b", "all-minilm/latest", "qwen3-coder-next/q8_0"):
        pull(ollama, f"{LIBRARY}/{where}", model=b"weights")
    assert resolve("llama3.2:3b").location.read_bytes() == b"weights"
    assert resolve("qwen3-coder-next:q8_0").location.read_bytes() == b"weights"
    assert resolve("all-minilm").entry.name == "all-minilm-l6-v2", "its GGUF file cannot run"


def test_a_model_behind_a_manifest_list_is_installed(ollama: Path, tiny_gguf: Path) -> None:
    path = pull(ollama, f"{LIBRARY}/tiny/1b", model=tiny_gguf.read_bytes())
    absent = {"runner": "mlx", "digest": "sha256:" + "0" * 64}
    present = {"runner": "ggml", "digest": blob(ollama, path.read_bytes())}
    path.write_text(json.dumps({"manifests": [absent, present]}))
    assert main(["model", "add", "tiny:1b", "--store", "store"]) == 0
    assert Store(Path("store")).manifest("tiny-1b").source == "ollama:tiny:1b"


def test_an_adapter_is_not_dropped_and_damage_is_named(ollama: Path) -> None:
    path = pull(ollama, f"{LIBRARY}/tiny/latest", model=b"weights", adapter=b"lora")
    with pytest.raises(UnsupportedModel, match="adapter"):
        resolve("tiny")
    path.write_text("{")
    with pytest.raises(BadModelFile, match="ollama pull tiny"):
        resolve("tiny")


def test_an_import_from_ollama_keeps_its_modelfile_or_says_what_is_lost(ollama, tiny_gguf, capsys):
    params = b'{"temperature": 0.2, "stop": ["END"], "mirostat": 2, "num_gpu": 1}'
    layers = {"system": b"Your name is Biscuit.", "params": params, "template": b"{{ .Prompt }}"}
    pull(ollama, f"{LIBRARY}/biscuit/latest", model=tiny_gguf.read_bytes(), **layers)
    assert not main(["model", "add", "ollama:biscuit", "--store", "store"])
    assert "not kept from its Modelfile: TEMPLATE, PARAMETER mirostat 2;" in capsys.readouterr().err
    main(["model", "list", "--json", "--store", "store"])
    assert json.loads(capsys.readouterr().out)["defaults"] == [
        {"name": "biscuit", "system": "Your name is Biscuit.", "temperature": 0.2, "stop": ["END"]}
    ]


@pytest.mark.parametrize("dialect", [{"architecture": "gptoss"}, {"pre": "unheard-of"}])
def test_the_catalogue_replaces_a_file_in_ollamas_own_dialect(ollama, tiny_gguf, dialect) -> None:
    refused, lines = write_tiny_llama(Path("m.gguf"), **dialect), []
    pull(ollama, f"{LIBRARY}/gpt-oss/20b", model=refused.read_bytes())
    pull(ollama, f"{LIBRARY}/llama3.2/3b", model=tiny_gguf.read_bytes())
    assert usable_source("llama3.2:3b", lines.append).from_ollama
    assert usable_source("gpt-oss:20b", lines.append).entry.name == "gpt-oss-20b"
    assert all(value in line for value, line in zip(dialect.values(), lines, strict=True))
    with pytest.raises(UnsupportedModel, match="coeld model add gpt-oss-20b"):
        usable_source("ollama:gpt-oss:20b", lines.append)


def test_a_model_of_ollama_takes_the_owners_template(ollama, tiny_gguf, capsys) -> None:
    broken = tiny_gguf.read_bytes().replace(b"{% endfor %}", b"{% broken %}")
    pull(ollama, f"{LIBRARY}/llama3.2/3b", model=broken, template=b"{{ .Prompt }}")
    Path("mine.jinja").write_text(mine := "{{ messages[0].content }}")
    words = ["model", "add", "ollama:llama3.2:3b", "--name", "m", "--store", "store"]
    assert main([*words, "--chat-template", "mine.jinja"]) == 0
    assert "your chat template is used" in capsys.readouterr().err
    store = Store(Path("store"))
    assert store.blob_path(store.manifest("m").chat_template).read_text() == mine
