"""The golden logits of tests/golden/families: what transformers computes from the tiny checkpoints.

float32, eager attention, experts one by one: the plainest path of transformers. Every tensor of the
checkpoint must be used, none may be missing. With --check nothing is written; the stored logits are
compared with new ones, and the checkpoint is saved once more by transformers, in small shards, and
read back through coeld's own reader.

Families whose layers differ (lab/models/tiny_hybrids.py) also go through llama.cpp's converter,
if it knows them: LLAMA_CPP names its source folder.

`trained` is Granite 3.1 as released (a 2.7 GB download, 6 GB of memory): tests/golden/granite.npz
holds its most likely next tokens and their log-probabilities at each position of a text.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
import transformers

from lab.models import hybrid_gguf, tiny_hybrids, tiny_vision
from lab.models.tiny_checkpoints import (
    FAMILIES,
    digest,
    golden_tokens,
    write_folder,
    write_shards,
)
from scripts.goldens_indexer import break_ties_by_position
from scripts.goldens_vision import vision

FOLDER = Path(__file__).parent.parent / "tests/golden/families"
GRANITE = "ibm-granite/granite-3.1-1b-a400m-instruct"
GRANITE_TOKENS, GRANITE_TOP = 256, 32
TOLERANCE = 1e-4
"""Largest difference, relative to the largest logit: versions of torch sum in different orders."""
CONVERT = """
import logging, convert_hf_to_gguf, conversion.base
logging.disable(logging.WARNING)
conversion.base.TextModel.prepare_metadata = conversion.base.ModelBase.prepare_metadata
convert_hf_to_gguf.main()
"""
"""Without the vocabulary: the converter refuses tokenizers that it does not know."""


def load(folder: Path | str) -> transformers.PreTrainedModel:
    """The checkpoint in transformers. SystemExit when a tensor is missing or left over."""
    model, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder,
        dtype=torch.float32,
        attn_implementation="eager",
        experts_implementation="eager",
        output_loading_info=True,
    )
    if wrong := {what: names for what, names in report.items() if names}:
        sys.exit(f"{folder}: transformers and the checkpoint disagree: {wrong}")
    break_ties_by_position(sys.modules[type(model).__module__])
    return model.eval()


def logits(model: transformers.PreTrainedModel, tokens: np.ndarray) -> np.ndarray:
    with torch.no_grad():
        return model(torch.from_numpy(tokens), use_cache=False).logits.numpy()


def granite(source: str, check: bool) -> float:
    """Write Granite's golden values, or return their relative difference from new ones."""
    path, text = FOLDER.with_name("granite.npz"), FOLDER.with_name("text.txt").read_text()
    tokens = transformers.AutoTokenizer.from_pretrained(source).encode(text)[:GRANITE_TOKENS]
    logprobs = torch.from_numpy(logits(load(source), np.array([tokens]))[0]).log_softmax(-1)
    if check:
        golden = np.load(path)
        found = np.take_along_axis(logprobs.numpy(), golden["top_tokens"], -1)
        error = float(np.abs(found - golden["top_logprobs"]).max() / np.abs(found).max())
        print(f"granite: relative difference {error:.1e}")
        return error
    top = logprobs.topk(GRANITE_TOP)
    np.savez_compressed(
        path,
        tokens=np.array(tokens, np.int32),
        top_tokens=top.indices.numpy().astype(np.int32),
        top_logprobs=top.values.numpy(),
    )
    print(f"granite: {path.stat().st_size} bytes")
    return 0.0


def converted(folder: Path) -> dict[str, np.ndarray | str]:
    """What lab/models/hybrid_gguf.py needs of the GGUF file that llama.cpp makes of a folder."""
    from coeld.importing.formats.gguf import GgufFile

    path = folder / "converted.gguf"
    words = [sys.executable, "-c", CONVERT, folder, "--outtype", "f32", "--outfile", path]
    subprocess.run(words, cwd=os.environ["LLAMA_CPP"], check=True)
    file = GgufFile(path)
    tensors = {name: file.read(name) for name in file.tensors}
    small = {f"gguf/{name}": w for name, w in tensors.items() if hybrid_gguf.is_small(w)}
    metadata = json.dumps(file.config)
    return small | {"gguf_metadata": metadata, "gguf_digest": hybrid_gguf.digest(tensors)}


def for_converter(folder: Path, name: str) -> Path:
    """The converter knows Qwen4 by the name of its preview, and takes the last of several
    end-of-text tokens. It must read config.json itself, as with the transformers that it pins:
    a newer one renames the sparse layers, and the converter then takes them for dense ones."""
    if name == "qwen4_moe":
        text = tiny_hybrids.text_of(name) | {"eos_token_id": tiny_hybrids.END_OF_TEXT}
        names = {"model_type": "unknown", "architectures": ["Qwen4ExpForConditionalGeneration"]}
        config = tiny_hybrids.HYBRIDS[name] | names | {"text_config": text}
        (folder / "config.json").write_text(json.dumps(config))
    return folder


def hybrid(name: str, check: bool) -> float:
    """Write a family's golden values, or return their relative difference from new ones."""
    path = FOLDER / f"{name}.npz"
    with tempfile.TemporaryDirectory() as scratch:
        folder = tiny_hybrids.write_hybrid(Path(scratch) / name, name)
        convert = name in tiny_hybrids.IN_GGUF and not check
        values = {"digest": digest(folder)}
        values |= converted(for_converter(folder, name)) if convert else {}
        found = logits(load(text_only(folder, name)), tiny_hybrids.golden_tokens()[None])
    found = found[0, tiny_hybrids.ROWS]
    if check:
        error = float(np.abs(found - np.load(path)["logits"]).max() / np.abs(found).max())
        print(f"{name}: relative difference {error:.1e}")
        return error
    np.savez_compressed(path, logits=found, **values)
    print(f"{name}: {path.stat().st_size} bytes")
    return 0.0


def text_only(folder: Path, name: str) -> Path:
    """Presents a folder as a language model's: the tiny ones have no whole vision tower."""
    (folder / "config.json").write_text(json.dumps(tiny_hybrids.text_of(name)))
    tensors = tiny_hybrids.tensors_of(name).items()
    own = {key: w for key, w in tensors if key not in tiny_hybrids.SKIPPED.values()}
    write_shards(
        folder,
        tiny_hybrids.stored({key.replace("language_model.", ""): w for key, w in own.items()}),
    )
    return folder


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "families",
        nargs="*",
        default=[*FAMILIES, *tiny_hybrids.HYBRIDS, "vision", "trained"],
        metavar="FAMILY",
    )
    parser.add_argument("--granite", default=GRANITE, metavar="FOLDER", help="a local copy")
    parser.add_argument("--check", action="store_true", help="compare, write nothing")
    args = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    print(f"torch {torch.__version__}, transformers {transformers.__version__}")
    worst = 0.0
    for name in args.families:
        if name == "trained":
            worst = max(worst, granite(args.granite, args.check))
            continue
        if name == "vision":
            worst = max(worst, *(vision(family, args.check) for family in tiny_vision.ENCODERS))
            continue
        if name in tiny_hybrids.HYBRIDS:
            worst = max(worst, hybrid(name, args.check))
            continue
        with tempfile.TemporaryDirectory() as scratch:
            folder = write_folder(Path(scratch) / name, name)
            model, tokens = load(folder), golden_tokens(name)
            found, path = logits(model, tokens), FOLDER / f"{name}.npz"
            if args.check:
                golden = np.load(path)
                if digest(folder) != str(golden["digest"]):
                    sys.exit(f"{name}: this machine makes another checkpoint than the golden one")
                error = np.abs(found - golden["logits"]).max() / np.abs(golden["logits"]).max()
                worst = max(worst, float(error))
                resaved(model, folder, Path(scratch) / "saved")
                print(f"{name}: relative difference {error:.1e}; saved again and read back")
            else:
                FOLDER.mkdir(exist_ok=True)
                np.savez_compressed(
                    path, tokens=tokens.astype(np.int32), logits=found, digest=digest(folder)
                )
                print(f"{name}: {path.stat().st_size} bytes")
    if worst > TOLERANCE:
        sys.exit(f"the logits differ by {worst:.1e}, allowed are {TOLERANCE:.0e}")
    return 0


def resaved(model: transformers.PreTrainedModel, folder: Path, target: Path) -> None:
    """What transformers writes is read as what was written. SystemExit when it is not."""
    from coeld.importing.families import blueprint
    from coeld.importing.formats.hf_folder import HfFolder

    model.save_pretrained(target, max_shard_size="400KB")
    ours, theirs = HfFolder(folder), HfFolder(target)
    if blueprint(ours).shape != blueprint(theirs).shape:
        sys.exit(f"{folder.name}: another shape after saving")
    if set(ours.tensors) != set(theirs.tensors):
        sys.exit(f"{folder.name}: other names after saving")
    for name in ours.tensors:
        if not np.array_equal(ours.read(name), theirs.read(name)):
            sys.exit(f"{folder.name}: {name} differs after saving")


if __name__ == "__main__":
    sys.exit(main())
