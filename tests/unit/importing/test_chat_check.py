"""What keeps a model from chatting is named at its import, and the owner can supply a template."""

import json
from pathlib import Path

import pytest

from coeld.engine.serving.text.chat_template import rendered
from coeld.engine.serving.text.tokenizer import ModelText
from coeld.errors import BadRequest
from coeld.importing.encoders.encoder_import import open_local
from coeld.importing.own_template import read_own_template
from coeld.store.chat_template import obstacle_of
from coeld.store.store import Store
from coeld.ui.cli import main
from coeld.wire.requests import GenerationRequest, Message
from lab.models.memory_checkpoint import MemoryCheckpoint
from lab.models.rewriting import tensors_in
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_encoders import write_encoder
from lab.models.tiny_files import write_gguf
from lab.models.tiny_gguf import CHAT_TEMPLATE, write_tiny_llama

MINE = "Grüße\n{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}"
HELLO = GenerationRequest(messages=(Message(role="user", content="Hi"),))
EXACT = "--bits", "32", "--trunk-bits", "32"


@pytest.fixture(autouse=True)
def store(tmp_path: Path, monkeypatch) -> Store:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COELD_STORE", str(tmp_path / "store"))
    Path("mine.txt").write_text(MINE)
    return Store(tmp_path / "store")


@pytest.fixture
def add(capsys):
    """Returns what an import says before it converts the weights, and its result."""

    def run(source: object, *options: str) -> tuple[str, str]:
        assert main(["model", "add", str(source), "--name", "m", *EXACT, *options]) == 0
        said = capsys.readouterr()
        return said.err[: said.err.index("once installed")], said.out

    return run


def gguf_with(template: str) -> Path:
    Path("gguf").mkdir()
    base = write_tiny_llama(Path("base.gguf"), 1, width=64)
    config = {**open_local(base).config, "tokenizer.chat_template": template or None}
    config = {key: value for key, value in config.items() if value is not None}
    return write_gguf(Path("gguf/m.gguf"), MemoryCheckpoint("gguf", config, tensors_in(base)))


def prompt(store: Store) -> str:
    return rendered(ModelText(store.manifest("m"), store), HELLO)


def doctor(capsys, settings: str = "") -> str:
    Path("a.toml").write_text(f'[device]\nstate_dir = "state"\n{settings}')
    main(["doctor", "--config", "a.toml", "--socket", "none"])
    return capsys.readouterr().out


def test_a_missing_tokenizer_is_the_cause_everywhere(store: Store, add, capsys) -> None:
    folder, cause = write_folder(Path("folder"), "llama"), "has no tokenizer that coeld can read"
    (folder / "tokenizer.json").rename(folder / "tekken.json")
    before, result = add(folder)
    assert (f"warning: m {cause}" in before, "tekken.json" in before) == (True, True)
    assert (cause in result, "coeld run" in result) == (True, False)
    assert f"!! model: m cannot chat\n   It {cause}" in doctor(capsys)
    with pytest.raises(BadRequest, match=cause):
        prompt(store)
    with pytest.raises(BadRequest, match=cause):
        ModelText(store.manifest("m"), store).encode("Hi")


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        ("", "has no chat template"),
        ("{{ raise_exception('no') }}", "fails on a plain question ('no')"),
        ("{{ prompt }}", "leaves out the question"),
    ],
)
def test_a_useless_template_is_named_with_a_remedy_that_works(
    store: Store, add, capsys, template: str, cause: str
) -> None:
    before, result = add(source := gguf_with(template))
    assert (cause in before, cause in doctor(capsys), "coeld run" in result) == (True, True, False)
    assert "--update --chat-template FILE" in before
    before, result = add(source, "--update", "--chat-template", "mine.txt")
    assert ("warning" in before, "coeld run" in result) == (False, True)
    assert (prompt(store), obstacle_of(store.manifest("m"), store)) == ("Grüße\nHi<|im_end|>", "")


def test_answers_that_would_not_end_get_a_warning(add) -> None:
    source = gguf_with(CHAT_TEMPLATE.replace("<|im_end|>", "<|eot_id|>"))
    assert "none of its end tokens ('<|im_end|>', '<|endoftext|>')" in add(source)[0]


def test_a_template_beside_a_gguf_file_is_not_ignored_silently(add) -> None:
    source = gguf_with(CHAT_TEMPLATE)
    Path("gguf/chat_template.jinja").write_text(MINE)
    assert "warning" not in add(source, "--chat-template", "gguf/chat_template.jinja")[0]
    before = add(source, "--update")[0]
    assert "'chat_template.jinja' beside the GGUF file is not used" in before
    assert "this update changes the chat template" in before


@pytest.mark.parametrize("kind", ["folder", "hub"])
def test_the_owners_template_replaces_one_that_is_refused(
    store: Store, hub, add, capsys, kind: str
) -> None:
    if kind == "hub":
        hub.repositories["org/m"], source = gguf_with("{% if %}").parent, "hf:org/m"
    else:
        source = write_folder(Path("folder"), "llama")
        (source / "chat_template.jinja").write_bytes(b"\xff")
    assert main(["model", "add", str(source)]) == 1
    assert "chat" in capsys.readouterr().err
    assert "warning" not in add(source, "--chat-template", "mine.txt")[0]
    assert prompt(store) == "Grüße\nHi<|im_end|>"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_encoding_of_a_template_does_not_matter(encoding: str) -> None:
    Path("t.jinja").write_text(MINE, encoding, newline="\r\n")
    Path("t.json").write_text(json.dumps({"chat_template": MINE}), encoding)
    assert [read_own_template(Path(name)).text for name in ("t.jinja", "t.json")] == [MINE] * 2


def test_a_byte_order_mark_in_a_folder_is_not_part_of_the_prompt() -> None:
    folder = write_folder(Path("folder"), "llama")
    (folder / "chat_template.jinja").write_text(MINE, "utf-8-sig")
    assert open_local(folder).vocabulary(1000).chat_template == MINE


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("absent", None, "No such file"),
        ("t.jinja", b" ", "is empty"),
        ("t.jinja", b"Gr\xfc\xdfe", "not UTF-8"),
        ("template", b"{{ .Prompt }}", "Go templates"),
        ("t.json", b'{\n"chat_template": "x",}', "(line 2, column"),
        pytest.param("t.jinja", b"{{ x }}" * 5_001, "5,000 tags", id="many tags"),
        ("t.json", b"{}", "the key chat_template"),
    ],
)
def test_a_file_that_is_no_template_is_refused_first(capsys, name, content, says: str) -> None:
    if content:
        Path(name).write_bytes(content)
    assert main(["model", "add", "./no/such/model", "--chat-template", name]) == 1
    assert says in capsys.readouterr().err


def test_an_embedding_model_takes_no_template(capsys) -> None:
    assert main(["model", "add", str(write_encoder(Path("e"))), "--chat-template", "mine.txt"]) == 1
    assert "leave out --chat-template" in capsys.readouterr().err


def test_doctor_reports_a_context_setting_beyond_the_scaled_limit(add, capsys) -> None:
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 512}
    add(write_folder(Path("folder"), "qwen3", rope_scaling=yarn))
    assert "context_tokens" not in doctor(capsys, "[engine]\ncontext_tokens = 2048")
    said = doctor(capsys, "[engine]\ncontext_tokens = 4096")
    assert "= 4096 cannot raise the context of m beyond its own limit of 2048" in said
