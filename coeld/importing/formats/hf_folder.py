"""Opens a Hugging Face folder: config.json, safetensors in one file or in shards, tokenizer.

Pickled weights (pytorch_model.bin, *.pt) are never opened, whatever is in them.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from coeld.errors import UnsupportedModel
from coeld.importing.families.settings import text_config
from coeld.importing.formats.checkpoint import Checkpoint, Kind, unusable
from coeld.importing.formats.files import LOCAL, Files
from coeld.importing.formats.folder import CONFIG, Folder, read_config
from coeld.importing.formats.hf_vocabulary import COMPATIBLE, read_vocabulary
from coeld.importing.formats.refusals import (
    MERGE,
)
from coeld.importing.formats.safetensors_file import read_header
from coeld.importing.formats.vocabulary import Vocabulary

WHOLE: Final = "model.safetensors"
INDEX: Final = "model.safetensors.index.json"
TEXTS: Final = (
    "tokenizer.json",
    "tokenizer_config.json",
    "generation_config.json",
    "chat_template.jinja",
)
"""An import depends on these files besides the configuration. Each may be absent."""
COMPARED: Final = ("added_tokens.json", "chat_template.json", "special_tokens_map.json")
"""These older files usually repeat what TEXTS say."""
PROCESSORS: Final = ("preprocessor_config.json", "processor_config.json")
"""Either says how images are scaled."""
CARD: Final = "README.md"
"""The model card states the licence."""


class HfFolder(Checkpoint, Folder):
    """Opens a Hugging Face folder as a checkpoint."""

    kind: Kind = "huggingface"

    def __init__(self, folder: Path, source: str | None = None, files: Files = LOCAL) -> None:
        """`source` names it in messages. Raises BadModelFile, UnsupportedModel, ModelError, and
        OSError if a file cannot be opened."""
        Folder.__init__(self, folder, source or folder.resolve().name)
        Checkpoint.__init__(self, files)
        self.config: Mapping[str, Any] = read_config(folder, self.source)
        check_quantization(self.config, self.source)
        self.licence = self._licence()
        self.files += [self.path(name) for name in (CONFIG, *TEXTS) if self.has(name)]
        compatible = self.subfolder(COMPATIBLE)
        self.files += [compatible.path(name) for name in TEXTS if compatible.has(name)]
        for name in [WHOLE] if files.exists(folder / WHOLE) else shards(self):
            self._add(self.path(name), read_header(self.path(name), files))
        if any(".lora_" in name for name in self.tensors):
            raise UnsupportedModel(f"{self.source} has an unmerged LoRA adapter. {MERGE}")

    def _licence(self) -> str:
        """Returns the value of `license:` in the front matter of the model card."""
        if not self.has(CARD):
            return "unknown"
        head = self.text(CARD).decode(errors="replace").split("\n---", 1)[0]
        found = re.search(r"^license:\s*['\"]?([\w.+-]{1,64})", head, re.MULTILINE)
        return found[1] if head.startswith("---") and found else "unknown"

    def vocabulary(self, rows: int) -> Vocabulary | None:
        return read_vocabulary(self, text_config(self.config), rows, self.own_template)


def check_quantization(config: Mapping[str, Any], source: str) -> None:
    """Refuse FP8, AWQ, GPTQ and the like. Raises UnsupportedModel."""
    packing = config.get("quantization_config")
    method = packing
    if isinstance(packing, dict):
        method = " ".join(
            str(packing[key]) for key in ("quant_method", "quant_algo") if packing.get(key)
        )
    if packing is not None and method != "mxfp4":
        raise UnsupportedModel(
            f"{source} has a quantization_config ({str(method or packing)[:40]!r}) that coeld "
            "cannot read: use the original model or a GGUF of it, as hf:ORG/NAME-GGUF:Q4_K_M."
        )


def shards(folder: Folder) -> list[str]:
    """Returns the files over which the weights are spread. Raises BadModelFile,
    UnsupportedModel."""
    if not folder.has(INDEX):
        raise UnsupportedModel(
            f"{folder.source} has neither {WHOLE} nor {INDEX}. If its weights are in a pickle "
            "(pytorch_model.bin): that can run any program when it is opened, and coeld never "
            "does; use a checkpoint in safetensors. If they are in GGUF: name that file."
        )
    index = folder.json(INDEX).get("weight_map")
    if not isinstance(index, dict) or not all(isinstance(v, str) for v in index.values()):
        raise unusable(folder.source, "model", f"{INDEX} has no weight_map")
    return sorted(set(index.values()))
