"""tests/golden/llama_cpp.npz: what llama.cpp computes from its GGUF file of the tiny Qwen4.

    LLAMA_CPP=FOLDER python -m scripts.goldens_llama_cpp

FOLDER is llama.cpp's source, with libllama built in build/bin.
"""

import os
import subprocess
import tempfile
from pathlib import Path

import numpy as np

from lab.models.hybrid_gguf import GOLDEN, converted
from lab.models.tiny_configs import VOCAB
from lab.models.tiny_files import write_gguf
from lab.models.tiny_hybrids import golden_tokens

PROMPT_TOKENS, ANSWER_TOKENS = 48, 100
"""The prompt has an end-of-text token, and the answer goes beyond the indexer's budget."""
LAST_ROWS = 24


def compiled(source: Path, folder: Path, *options: str) -> Path:
    """Builds a C program against libllama."""
    root, program = Path(os.environ["LLAMA_CPP"]), folder / source.stem
    words = ["cc", source, "-o", program, *options, f"-I{root}/include", f"-I{root}/ggml/include"]
    words += [f"-L{root}/build/bin", "-lllama", f"-Wl,-rpath,{root}/build/bin"]
    subprocess.run(words, check=True)
    return program


def runnable(folder: Path, name: str) -> Path:
    """Writes a tiny checkpoint as a GGUF file that llama.cpp loads without a tokenizer."""
    checkpoint = converted(name)
    vocabulary = f"{checkpoint.config['general.architecture']}.vocab_size"
    checkpoint.config = {**checkpoint.config, "tokenizer.ggml.model": "none", vocabulary: VOCAB}
    return write_gguf(folder / f"{name}.gguf", checkpoint)


def main() -> None:
    prompt = golden_tokens()[:PROMPT_TOKENS]
    with tempfile.TemporaryDirectory() as scratch:
        program = compiled(Path(__file__).with_suffix(".c"), Path(scratch))
        words = [program, runnable(Path(scratch), "qwen4_moe"), ANSWER_TOKENS - 1, *prompt]
        written = subprocess.run([*map(str, words)], stdout=subprocess.PIPE, check=True).stdout
    logits = np.frombuffer(written, np.float32).reshape(-1, VOCAB)[PROMPT_TOKENS - 1 :]
    values = {"prompt": prompt, "answer": logits.argmax(-1), "last_logits": logits[-LAST_ROWS:]}
    np.savez_compressed(GOLDEN.with_name("llama_cpp.npz"), **values)


if __name__ == "__main__":
    main()
