"""tests/golden/draft_heads.npz: the logits of llama.cpp's MTP heads for the tiny checkpoints.

    LLAMA_CPP=FOLDER python -m scripts.goldens_draft_heads

FOLDER is llama.cpp's source, with libllama built in build/bin.
"""

import subprocess
import tempfile
from pathlib import Path

import numpy as np

from lab.models.draft_heads import CHAINED, GOLDEN, LENGTH, ROWS, WITH_HEADS
from lab.models.tiny_configs import VOCAB
from lab.models.tiny_hybrids import golden_tokens
from scripts.goldens_llama_cpp import compiled, runnable


def logits(program: Path, name: str) -> np.ndarray:
    words = [program, runnable(program.parent, name), *map(str, golden_tokens()[:LENGTH])]
    written = subprocess.run(words, stdout=subprocess.PIPE, check=True).stdout
    return np.frombuffer(written, np.float32).reshape(LENGTH - 1, VOCAB)[ROWS]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        head = compiled(Path(__file__).with_suffix(".c"), Path(scratch), f"-DCHAINED={CHAINED}")
        np.savez_compressed(GOLDEN, **{name: logits(head, name) for name in WITH_HEADS})
