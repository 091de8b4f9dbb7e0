"""Tiny models with the chat template and the markers of each family."""

from pathlib import Path

from tokenizers import AddedToken, Tokenizer, decoders, pre_tokenizers
from tokenizers.models import BPE

from coeld.store.store import Store, default_store
from coeld.ui.cli import main
from lab.models.chat_formats import MINICPM5, QWEN4
from lab.models.tiny_checkpoints import write_folder
from lab.models.tiny_configs import VOCAB
from lab.models.tiny_gguf import CONTROL_TOKENS, byte_tokens
from lab.models.tiny_hybrids import write_hybrid
from lab.models.tiny_vision import write_seeing
from tests.conftest import GRANITE
from tests.harness.chat_models import FAMILIES

FORMATS = FAMILIES | {"qwen4": QWEN4, "minicpm": MINICPM5}
MODELS = (*FORMATS, "granite", "vision")
HYBRIDS = {"qwen4": "qwen4_moe", "qwen3.5": "qwen3_5_moe"}
"""These have recurrent layers and a draft head."""
INFILL = "<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"
MERGES = '":', '"}', "ĠĠ", "ĠĠ" * 2, "ĠĠ" * 4, "Ã©", '{"', '",', ">Ċ", "</"
"""Each joins two halves. They span two terminals of a grammar, or shorten indented schemas."""


def store_with(name: str, folder: Path) -> Store:
    """Return a new store that has one of MODELS as "tiny"."""
    store, files = Store(folder / "store"), folder / "checkpoint"
    if name == "vision":
        write_seeing(files, "qwen3_5")
    else:
        if name in HYBRIDS:
            write_hybrid(files, HYBRIDS[name])
        else:
            write_folder(files, "qwen3_moe", max_position_embeddings=4096)
        template, marks = _granite_format() if name == "granite" else FORMATS[name]
        (files / "chat_template.jinja").write_text(template)
        _tokenizer([*marks, *INFILL]).save(str(files / "tokenizer.json"))
    assert main(["model", "add", str(files), "--name", "tiny", "--store", str(store.root)]) == 0
    return store


def _granite_format() -> tuple[str, list[str]]:
    store = Store(default_store())
    template = store.blob_path(store.manifest(GRANITE).chat_template).read_text()
    return template, ["<|start_of_role|>", "<|end_of_role|>", "<|end_of_text|>", "<|tool_call|>"]


def _tokenizer(marks: list) -> Tokenizer:
    added = {str(one): one for one in (*CONTROL_TOKENS, *marks)}
    tokens = [*added, *byte_tokens(), *MERGES][:VOCAB]
    merges = [(one[: len(one) // 2], one[len(one) // 2 :]) for one in MERGES if one in tokens]
    tokenizer = Tokenizer(BPE({token: at for at, token in enumerate(tokens)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_tokens(
        [AddedToken(one, special=True) if isinstance(one, str) else one for one in added.values()]
    )
    return tokenizer
