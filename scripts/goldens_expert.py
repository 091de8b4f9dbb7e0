"""tests/golden/granite_expert.npz: what one of Granite's original experts computes, after its norm.

python -m scripts.goldens_expert FOLDER    # with the checkpoint from Hugging Face
"""

import sys
from pathlib import Path

import numpy as np

from coeld.importing.encoders.encoder_import import open_local

GOLDEN = Path(__file__).parents[1] / "tests/golden/granite_expert.npz"
LAYER, EXPERT = 3, 7
"""The example in docs/gpu.md runs this one."""
EPSILON = 1e-6


def main() -> None:
    checkpoint, prefix = open_local(Path(sys.argv[1])), f"model.layers.{LAYER}."
    norm = checkpoint.read(f"{prefix}post_attention_layernorm.weight")
    first, last = (
        checkpoint.read(f"{prefix}block_sparse_moe.{name}_linear.weight", EXPERT, EXPERT + 1)[0]
        for name in ("input", "output")
    )
    states = np.random.default_rng(0).standard_normal((2, len(norm)), np.float32) * 3
    x = states / np.sqrt(np.mean(states**2, axis=1, keepdims=True) + EPSILON) * norm
    gate, up = np.split(x @ first.T, 2, axis=1)
    np.savez(GOLDEN, states=states, outputs=(gate / (1 + np.exp(-gate)) * up) @ last.T)


if __name__ == "__main__":
    main()
