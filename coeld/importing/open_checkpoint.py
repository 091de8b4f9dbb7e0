"""Opens a checkpoint on this device: a GGUF file or a Hugging Face folder."""

from pathlib import Path

from coeld.common.errors import ModelError
from coeld.importing.checkpoint import Checkpoint
from coeld.importing.gguf import GgufFile
from coeld.importing.hf_folder import HfFolder


def open_checkpoint(source: str | Path) -> Checkpoint:
    """Of a split GGUF file, any part. Raises ModelError, BadModelFile, UnsupportedModel."""
    path = Path(source)
    try:
        if path.exists() and not path.is_dir() and not path.is_file():
            raise ModelError(f"{path} is neither a file nor a folder.")
        return HfFolder(path) if path.is_dir() else GgufFile(path)
    except OSError as exc:
        raise ModelError(f"cannot open {exc.filename or source}: {exc.strerror}.") from exc
