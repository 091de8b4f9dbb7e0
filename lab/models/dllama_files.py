"""Writes distributed-llama's model and tokenizer files, with the shape of Qwen3-30B-A3B.

The weights are random, in its Q40, which has the blocks of Q4_0. Its format fixes the embedding
and the routers at float32.
"""

import struct
from pathlib import Path

import numpy as np

from lab.models import random_gguf as qwen

MODEL_MAGIC, TOKENIZER_MAGIC, QWEN3_MOE = 0xA00ABCD, 0x567124, 0xABCD02
SILU, Q40 = 1, 2
BLOCK_VALUES, BLOCK_BYTES, BLOCK_DEVIATION = 32, 18, 4.6
PRINTABLE = range(32, 127)


def _header(magic: int, fields: dict[int, int]) -> bytes:
    values = [number for field in fields.items() for number in field]
    return struct.pack(f"<{2 + len(values)}i", magic, 4 * (2 + len(values)), *values)


def _matrix(rng: np.random.Generator, rows: int) -> bytes:
    """Return a matrix of so many times `HIDDEN` weights."""
    blocks = rng.integers(0, 256, (rows * qwen.HIDDEN // BLOCK_VALUES, BLOCK_BYTES), np.uint8)
    scales = rng.choice([-1, 1], (len(blocks), 1)) * qwen.DEVIATION / BLOCK_DEVIATION
    blocks[:, :2] = scales.astype("<f2").view(np.uint8)
    return blocks.tobytes()


def _floats(rng: np.random.Generator, rows: int, deviation: float) -> bytes:
    return (rng.standard_normal(rows * qwen.HIDDEN, np.float32) * np.float32(deviation)).tobytes()


def _norms(values: int) -> bytes:
    return np.ones(values, np.float32).tobytes()


def write_model(path: Path, layers: int, vocab: int, context: int) -> None:
    """The header's keys are those of `LlmHeaderKey` in distributed-llama's llm.hpp."""
    fields = {
        0: 0,  # version
        1: QWEN3_MOE,
        2: qwen.HIDDEN,
        3: qwen.TOP_K * qwen.EXPERT_WIDTH,
        4: layers,
        5: qwen.HEADS,
        6: qwen.KV_HEADS,
        7: qwen.EXPERTS,
        8: qwen.TOP_K,
        9: vocab,
        10: context,
        11: SILU,
        12: 1_000_000,  # RoPE's base
        13: Q40,
        19: qwen.HEAD_DIM,
        20: 6,  # the norms' epsilon is 1e-6
        21: qwen.EXPERT_WIDTH,
    }
    rng = np.random.default_rng(0)
    experts = _matrix(rng, 3 * qwen.EXPERTS * qwen.EXPERT_WIDTH)  # each layer has a copy
    with path.open("wb") as file:
        file.write(_header(MODEL_MAGIC, fields))
        file.write(_floats(rng, vocab, qwen.DEVIATION * qwen.EMBEDDING_GAIN))
        for _ in range(layers):
            file.write(_matrix(rng, 2 * (qwen.HEADS + qwen.KV_HEADS) * qwen.HEAD_DIM))
            file.write(_floats(rng, qwen.EXPERTS, qwen.DEVIATION))
            file.write(experts)
            file.write(_norms(2 * qwen.HEAD_DIM + 2 * qwen.HIDDEN))
        file.write(_norms(qwen.HIDDEN))
        file.write(_matrix(rng, vocab))


def write_tokenizer(path: Path, vocab: int) -> None:
    """Each printable character is a token that never merges; the other tokens fill the rest."""
    tokens = [bytes([code]) for code in PRINTABLE]
    tokens += [f"<{number}>".encode() for number in range(len(tokens), vocab)]
    fields = {
        0: 1,  # version
        1: vocab,
        2: max(map(len, tokens)),
        3: vocab - 2,  # BOS
        9: 1,  # one end-of-sequence token follows the header
        10: 0,  # prompts get no BOS
    }
    with path.open("wb") as file:
        file.write(_header(TOKENIZER_MAGIC, fields) + struct.pack("<i", vocab - 1))
        file.writelines(struct.pack("<fI", 0, len(token)) + token for token in tokens)
