"""The time of one attention layer of Qwen4-35B-A3B, sparse and dense, at several context lengths.

Times include the layer's projections, in 8 bits. Both kinds run by turns, on enough layers that
neither weights nor keys stay in the processor's caches. The KV cache is filled with random values,
so consecutive tokens select unrelated blocks: the worst case for a prefill.
"""

import argparse
import time
from statistics import median

import numpy as np
from msgspec.structs import replace

from coeld.engine import native
from coeld.engine.model.threads import use_threads
from coeld.store.qwen4 import Indexer
from coeld.store.shape import Attention
from lab.models.attention_layers import AttentionLayers, Chunk, Pages

HIDDEN, LAYERS = 2048, 4
SPARSE = Attention(16, 2, 256, 0, gated=True, indexer=Indexer(4, 128, 2048))
PHASES = {"decode": (1, 60), "prefill": (128, 11)}
"""Each phase has so many tokens in a batch, and so many rounds."""


def random_pages(layers: AttentionLayers) -> Pages:
    """These bits are values near 1 in float16, any values in int8, and small scales in float32."""
    pages, rng = Pages(layers), np.random.default_rng(0)
    for page in pages.memory:
        page.view(np.uint16)[:] = rng.integers(0, 1 << 16, len(page) // 2, np.uint16) & 0x83FF
        page.view(np.uint16)[:] |= 0x3800
    return pages


def layer_ms(layers: AttentionLayers, chunk: Chunk) -> float:
    started = time.perf_counter()
    layers.run(chunk)
    return (time.perf_counter() - started) * 1e3 / LAYERS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, nargs="+", default=[2048, 4096, 8192, 16384])
    parser.add_argument("--kv-bits", type=int, choices=(8, 16), default=16)
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--kernels", help="such as avx2; by default the best ones")
    args = parser.parse_args()
    if not native.use(args.kernels):
        parser.error(f"this processor cannot run the kernels {args.kernels!r}")
    use_threads(args.threads)
    kinds = [
        AttentionLayers(mixer, HIDDEN, max(args.tokens), args.kv_bits, LAYERS, quantized=True)
        for mixer in (replace(SPARSE, indexer=None), SPARSE)
    ]
    caches, rng = [*map(random_pages, kinds)], np.random.default_rng(0)
    print(f"{'':8}{'tokens':>8}{'dense ms':>10}{'sparse ms':>11}{'speed-up':>10}")
    for phase, (rows, rounds) in PHASES.items():
        for tokens in args.tokens:
            times = []
            for turn in range(rounds):
                x = rng.standard_normal((rows, HIDDEN), np.float32)
                chunks = (Chunk(pages, tokens - rows - turn % 4, x) for pages in caches)
                times.append([*map(layer_ms, kinds, chunks)])
            dense_ms, sparse_ms = map(median, zip(*times, strict=True))
            ratio = dense_ms / sparse_ms
            print(f"{phase:8}{tokens:8}{dense_ms:10.2f}{sparse_ms:11.2f}{ratio:10.2f}")


if __name__ == "__main__":
    main()
