"""What the 8-bit KV cache costs a trained model: KL divergence, and digits that are looked up.

Install the model with `--bits 32 --trunk-bits 32`, so that nothing but attention is rounded. The
reference then has a cache in float32; that of any other model has 16 bits.
"""

import argparse
from pathlib import Path
from random import Random

import numpy as np
from tokenizers import Tokenizer

from coeld.engine.model.kv_cache.page_format import PageFormat
from coeld.engine.serving.bench.measure import logits_of, open_local
from coeld.engine.serving.open_model import OpenModel
from coeld.store.store import Store

SCORED = 512
"""The predictions of so many tokens at the end of each prompt are compared."""


def prose(tokenizer: Tokenizer, text: str, length: int) -> list[int]:
    return tokenizer.encode(text[: 8 * length]).ids[:length]


def lookups(tokenizer: Tokenizer, text: str, length: int) -> list[int]:
    """Similar lines, some of which are repeated at the end: their numbers can only be looked up."""
    rng, lines = Random(0), list[list[int]]()
    words = sorted({word for word in text.split() if word.isalpha() and len(word) > 5})
    rng.shuffle(words)
    while sum(map(len, lines)) < length - SCORED:
        line = f"sensor {words.pop()} has code {rng.randrange(1000, 10_000)}\n"
        lines.append(tokenizer.encode(line, add_special_tokens=False).ids)
    return [token for line in lines + rng.sample(lines, len(lines)) for token in line][:length]


PROMPTS = {"prose": prose, "lookups": lookups}


def log_probabilities(model: OpenModel, tokens: list[int], bits: int) -> np.ndarray:
    model.scheduler.kv_bits = bits
    x = logits_of(model, tokens[:-1], range(len(tokens) - 1)[-SCORED:]).astype(np.float64)
    x -= x.max(axis=1, keepdims=True)
    return x - np.log(np.exp(x).sum(axis=1, keepdims=True))


def main() -> None:
    parser = argparse.ArgumentParser(prog="benchmarks/run kv_accuracy", description=__doc__)
    parser.add_argument("store", type=Path)
    parser.add_argument("model")
    parser.add_argument("text", type=Path, help="such as WikiText-2's test set")
    parser.add_argument("--tokens", type=int, default=8000)
    parser.add_argument("--prompts", nargs="+", choices=PROMPTS, default=[*PROMPTS])
    parser.add_argument("--threads", type=int, default=1)
    args = parser.parse_args()
    if args.tokens < 2 * SCORED:
        parser.error(f"--tokens must be at least {2 * SCORED}")
    store = Store(args.store)
    manifest = store.manifest(args.model)
    assert manifest.tokenizer
    tokenizer = Tokenizer.from_file(str(store.blob_path(manifest.tokenizer)))
    model = open_local(store, manifest, args.threads)
    model.kv.formats[8] = PageFormat(manifest, 8)  # a float32 model would ignore the setting
    for name in args.prompts:
        tokens = PROMPTS[name](tokenizer, args.text.read_text(), args.tokens)
        exact, found = (log_probabilities(model, tokens, bits) for bits in (16, 8))
        kl = (np.exp(exact) * (exact - found)).sum(axis=1).mean()
        digits = np.array([tokenizer.decode([each]).isdigit() for each in tokens[-SCORED:]])
        right = [(x.argmax(axis=1) == tokens[-SCORED:])[digits].sum() for x in (found, exact)]
        print(
            f"{args.model}, {name}, {len(tokens)} tokens: KL {kl:.5f}; {right[0]} of "
            f"{digits.sum()} digit tokens are right, {right[1]} in the reference",
            flush=True,
        )


if __name__ == "__main__":
    main()
