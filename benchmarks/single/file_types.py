"""Trained Granite in each type that llama-quantize offers: stored size, and error of the logits.

Sizes are those of the experts, over the file's. Errors are relative, and the median over tokens.
That from the same file's values in float32 shows only the rounding of activations, and that from
the original shows what the type loses. llama.cpp's programs must be on PATH. All types of the whole
model take several CPU-hours: see --layers.
"""

import argparse
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.single.arm_model import print_header
from coeld.engine.serving.bench.measure import logits_of
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.formats.gguf import GgufFile
from coeld.importing.importer import Precision
from coeld.store.manifest import Manifest
from coeld.store.shape import tensor_bytes
from coeld.store.store import Store
from lab.models.granite_files import Cut, original, quantized
from lab.models.importing import import_file

FILE_TYPES = """
    Q1_0 IQ1_S IQ1_M TQ1_0 TQ2_0 IQ2_XXS IQ2_XS IQ2_S IQ2_M Q2_K_S Q2_K IQ3_XXS IQ3_XS IQ3_S IQ3_M
    Q3_K_S Q3_K_M Q3_K_L IQ4_XS IQ4_NL MXFP4_MOE Q4_0 Q4_1 Q4_K_S Q4_K_M Q5_0 Q5_1 Q5_K_S Q5_K_M
    Q6_K Q8_0
""".split()  # noqa: SIM905


def run(path: Path, precision: Precision, text: str, tokens: int) -> tuple[Manifest, np.ndarray]:
    """Imports a file, and returns its logits for the start of a text."""
    with tempfile.TemporaryDirectory(dir=path.parent) as root:
        store = Store(Path(root))
        model = OpenModel(import_file(store, path, "m", precision=precision), store, kv_bits=16)
        model.hold_everything()
        prompt = model.text.encode(text[: 64 * tokens])[:tokens]
        return model.manifest, logits_of(model, prompt, range(len(prompt)))


def error(found: np.ndarray, exact: np.ndarray) -> str:
    errors = np.linalg.norm(found - exact, axis=1) / np.linalg.norm(exact, axis=1)
    return f"{100 * np.median(errors):.2f} %"


def sizes(path: Path, manifest: Manifest) -> list[str]:
    """Returns the experts' types, and their size in memory and on disk."""
    experts = [tensor for name, tensor in GgufFile(path).tensors.items() if "_exps" in name]
    blobs, size = [*manifest.expert_blobs()], sum(tensor.bytes for tensor in experts)
    stored = sum(map(tensor_bytes, blobs)), sum(blob.bytes for blob in blobs)
    return [
        ", ".join(sorted({each.type for each in experts})),
        *(f"{n / size:.3f}" for n in stored),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run file_types", description=__doc__)
    parser.add_argument("folder", type=Path, help="keeps the checkpoint and the GGUF files")
    parser.add_argument("text", type=Path, help="its start is scored, and its end calibrates")
    parser.add_argument("--types", nargs="+", default=FILE_TYPES, metavar="TYPE")
    parser.add_argument("--layers", type=int, default=Cut().layers, help="keep only the first")
    parser.add_argument("--experts", type=int, default=Cut().experts, help="keep only the first")
    parser.add_argument("--tokens", type=int, default=32, help="how many are scored")
    args = parser.parse_args()
    args.folder.mkdir(parents=True, exist_ok=True)
    text, cut, exact = args.text.read_text(), Cut(args.layers, args.experts), Precision(32, 32)
    _, wanted = run(original(args.folder, cut), exact, text, args.tokens)
    print_header("file", "experts", "in memory", "on disk", "from its float32", "from the original")
    for kind in args.types:
        path = quantized(args.folder, kind, args.text, cut)
        manifest, found = run(path, Precision(), text, args.tokens)
        _, own = run(path, exact, text, args.tokens)
        cells = kind, *sizes(path, manifest), error(found, own), error(found, wanted)
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
