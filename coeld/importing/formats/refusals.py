"""Refuses files and folders that are not models, and says what they are and what helps."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from coeld.errors import UnsupportedModel
from coeld.importing.formats.file_kinds import HEAD_BYTES, FileKind, kind_of

ADAPTER_CONFIG: Final = "adapter_config.json"
MERGE: Final = "Merge it into its base model (PEFT's merge_and_unload), and add the saved result."
NAME_FOLDER: Final = "Name its folder, which also needs config.json and tokenizer.json."
NAME_MODEL: Final = "Name a GGUF file or a Hugging Face folder."
ADVICE: Final = {
    FileKind.SAFETENSORS: NAME_FOLDER,
    FileKind.ARCHIVE: "Unpack it, and name the GGUF file or Hugging Face folder in it.",
    FileKind.LFS_POINTER: "Download the file itself: git lfs pull.",
    FileKind.WEB_PAGE: "Download the file itself, or name its Hugging Face URL.",
    FileKind.MODELFILE: "Add the model that its FROM line names. Then apply the rest with `coeld "
    "model cp`, or with `ollama create` and FROM the installed name.",
}
BY_SUFFIX: Final = {
    ".json": f"a JSON file. {NAME_FOLDER}",
    ".onnx": f"an ONNX model, which cannot be imported. {NAME_MODEL}",
    **dict.fromkeys(
        (".bin", ".pt", ".pth", ".ckpt"),
        "a PyTorch or GGML checkpoint. Convert it to safetensors or GGUF.",
    ),
}
GGUF_KINDS: Final = {
    "adapter": "a LoRA adapter. Merge it into its base model with llama-export-lora, and add the "
    "result.",
    "clip": "a vision encoder (mmproj). Name the model's file beside it, or add it to an installed "
    "model with --vision --name NAME.",
    "controlvector": "a control vector, which coeld does not apply. Name the model's file.",
    "imatrix": "an importance matrix. Name the model's file.",
}
"""These values of general.type or general.architecture mark a GGUF file that is not a model."""


def refuse_other_file(path: Path) -> None:
    """Raise UnsupportedModel for a file of a known kind other than GGUF. Also raises OSError."""
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
    if head.startswith(b"GGUF"):
        return
    if what := BY_SUFFIX.get(path.suffix.lower()):
        raise UnsupportedModel(f"{path} is {what}")
    if kind := kind_of(head):
        raise UnsupportedModel(f"{path} is {kind}. {ADVICE.get(kind, NAME_MODEL)}")


def refuse_other_gguf(config: Mapping[str, Any], source: str) -> None:
    """Raise UnsupportedModel for a GGUF file that only accompanies a model."""
    for key in "general.type", "general.architecture":
        if what := GGUF_KINDS.get(str(config.get(key))):
            raise UnsupportedModel(f"{source} is {what}")


def refuse_adapter(files: Collection[str], source: str) -> None:
    """Raise UnsupportedModel for a folder with an adapter, which transformers would apply."""
    if ADAPTER_CONFIG in files:
        merged = f" If it is merged already, add a copy of the folder without {ADAPTER_CONFIG}."
        raise UnsupportedModel(
            f"{source} has a LoRA adapter, which coeld does not apply. {MERGE}"
            + (merged if "config.json" in files else "")
        )
