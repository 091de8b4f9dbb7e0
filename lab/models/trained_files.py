"""Downloads trained checkpoints, and converts them to GGUF without llama.cpp's converter, which
needs torch."""

import json
from pathlib import Path
from typing import Any

import gguf
from huggingface_hub import snapshot_download

from coeld.importing.encoders.encoder_import import open_local
from coeld.importing.sources.catalogue import lookup
from lab.installing.machine import CACHE
from lab.models.memory_checkpoint import MemoryCheckpoint, gguf_spelling
from lab.models.tiny_files import write_gguf

SMOLLM2 = "smollm2-135m-instruct"


def download(name: str, folder: Path) -> None:
    """Downloads a model of the catalogue that is published as safetensors."""
    repository, commit = lookup(name).source.removeprefix("hf:").split("@")
    files = ["*.json", "*.safetensors"]
    snapshot_download(repository, revision=commit, local_dir=folder, allow_patterns=files)


def smollm2_checkpoint() -> Path:
    """Return its folder. Only the first call needs the hub, and `scripts/test` makes that."""
    download(SMOLLM2, folder := CACHE / "checkpoints" / SMOLLM2)
    return folder


def vocabulary_keys(folder: Path, pre_tokenizer: str) -> dict[str, Any]:
    """Returns the GGUF keys for a checkpoint's byte-level BPE tokenizer and chat template."""
    tokenizer, config = (
        json.loads((folder / name).read_text())
        for name in ("tokenizer.json", "tokenizer_config.json")
    )
    types, tokens = gguf.TokenType, {}
    for text, number in tokenizer["model"]["vocab"].items():
        tokens[number] = text, types.NORMAL
    for each in tokenizer["added_tokens"]:
        kind = types.CONTROL if each["special"] else types.USER_DEFINED
        tokens[each["id"]] = each["content"], kind
    texts = [tokens[number][0] for number in range(len(tokens))]
    merges = tokenizer["model"]["merges"]
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": pre_tokenizer,
        "tokenizer.ggml.tokens": texts,
        "tokenizer.ggml.token_type": [int(tokens[number][1]) for number in range(len(tokens))],
        "tokenizer.ggml.merges": [m if isinstance(m, str) else " ".join(m) for m in merges],
        "tokenizer.ggml.bos_token_id": texts.index(config["bos_token"]),
        "tokenizer.ggml.eos_token_id": texts.index(config["eos_token"]),
        "tokenizer.ggml.add_bos_token": False,
        "tokenizer.chat_template": config["chat_template"],
    }


def write_smollm2(path: Path) -> None:
    """Writes SmolLM2 135M Instruct in Q8_0."""
    source = open_local(folder := smollm2_checkpoint())
    config = {key: value for key, value in source.config.items() if value is not None}
    tensors = {name: source.read(name) for name in source.tensors}
    converted = gguf_spelling("llama", MemoryCheckpoint("huggingface", config, tensors))
    converted.config |= vocabulary_keys(folder, "smollm")
    write_gguf(path, converted, gguf.GGMLQuantizationType.Q8_0)
