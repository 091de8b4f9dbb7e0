"""A checkpoint with the widths of MiniCPM5-15B-A2.5B, fewer layers and random weights.

llama.cpp defines no GGUF form of it. Its matrices are overlapping views of one array, so that the
checkpoint takes little memory and no disk.
"""

import json
from math import prod

import numpy as np
from tokenizers import Tokenizer, decoders, pre_tokenizers
from tokenizers.models import BPE

from coeld.importing.formats.vocabulary import Vocabulary, compiled
from lab.models.chat_formats import MINICPM5
from lab.models.memory_checkpoint import MemoryCheckpoint
from lab.models.random_gguf import DEVIATION, Shape, byte_pairs

LAYERS, HIDDEN, VOCAB = 28, 2048, 130_560
EXPERTS, WIDTH, DENSE_WIDTH = 160, 512, 8192
CONFIG = {
    "model_type": "minicpm5_moe",
    "hidden_size": HIDDEN,
    "num_attention_heads": 32,
    "num_key_value_heads": 2,
    "head_dim": 128,
    "intermediate_size": DENSE_WIDTH,
    "moe_intermediate_size": WIDTH,
    "n_routed_experts": EXPERTS,
    "num_experts_per_tok": 16,
    "max_position_embeddings": 32_768,
    "tie_word_embeddings": False,
}
OFFSET = 1031
"""Each matrix begins this many values after the one before."""


def _block(module: str, width: int) -> dict[str, Shape]:
    sizes = {"gate": (width, HIDDEN), "up": (width, HIDDEN), "down": (HIDDEN, width)}
    return {f"{module}.{part}_proj.weight": size for part, size in sizes.items()}


def _layer(at: int) -> dict[str, Shape]:
    sizes = {"q": (8192, HIDDEN), "k": (256, HIDDEN), "v": (256, HIDDEN), "o": (HIDDEN, 4096)}
    found: dict[str, Shape] = {f"self_attn.{n}_proj.weight": size for n, size in sizes.items()}
    found |= {f"{name}_layernorm.weight": (HIDDEN,) for name in ("input", "post_attention")}
    if at == 0:
        return found | _block("mlp", DENSE_WIDTH)
    found |= {"mlp.gate.weight": (EXPERTS, HIDDEN), "mlp.gate.e_score_correction_bias": (EXPERTS,)}
    for module in "shared_experts", *(f"experts.{index}" for index in range(EXPERTS)):
        found |= _block(f"mlp.{module}", WIDTH)
    return found


def _vocabulary(size: int) -> Vocabulary:
    tokens, merges = byte_pairs(size - len(MINICPM5.special))
    pairs = [tuple(merge.split()) for merge in merges]
    tokenizer = Tokenizer(BPE({token: at for at, token in enumerate(tokens)}, pairs))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([*MINICPM5.special])
    data, _ = compiled(json.loads(tokenizer.to_str()), "random weights")
    return Vocabulary(data, None, (size - 1,), False, MINICPM5.template)


def checkpoint(layers: int) -> MemoryCheckpoint:
    """The vocabulary shrinks with the number of layers, as in random_hybrids.py."""
    vocab = VOCAB * layers // LAYERS // 256 * 256
    shapes = {f"model.layers.{at}.{n}": s for at in range(layers) for n, s in _layer(at).items()}
    shapes |= dict.fromkeys(("model.embed_tokens.weight", "lm_head.weight"), (vocab, HIDDEN))
    shapes["model.norm.weight"] = (HIDDEN,)
    count = max(map(prod, shapes.values())) + OFFSET * len(shapes)
    values = np.random.default_rng(0).standard_normal(count, np.float32) * np.float32(DEVIATION)
    tensors = {
        name: np.ones(shape, np.float32)
        if name.endswith("norm.weight")
        else values[OFFSET * at :][: prod(shape)].reshape(shape)
        for at, (name, shape) in enumerate(shapes.items())
    }
    config = CONFIG | {"num_hidden_layers": layers, "vocab_size": vocab}
    return MemoryCheckpoint("huggingface", config, tensors, _vocabulary(vocab))
