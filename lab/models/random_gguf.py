"""Writes a GGUF file with the shape of Qwen3-30B-A3B and random weights, one tensor at a time.

Types are those of a Q4_0 release: Q4_0 matrices, a Q6_K head, float32 norms and routers. The
routers hold bfloat16 values, as after conversion of the released checkpoint. Blocks are written
directly, with scales that give weights a standard deviation of about 0.02.

Trained models have outlier channels, which set the width of the sums that ranks exchange: about 13
bits. `with_outliers` adds some, and keeps them out of the norms' outputs, so that tokens still
choose different experts.
"""

import itertools
import math
import string
from collections.abc import Iterator
from pathlib import Path

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Type
from tokenizers.pre_tokenizers import ByteLevel

from lab.models.chat_formats import CHATML, ChatFormat

LAYERS, HIDDEN, HEADS, KV_HEADS, HEAD_DIM = 48, 2048, 32, 4, 128
EXPERTS, TOP_K, EXPERT_WIDTH, VOCAB, CONTEXT = 128, 8, 768, 151_936, 40_960
DEVIATION = 0.02
EMBEDDING_GAIN = 1024
"""Otherwise all tokens end up with the same hidden state, and choose the same few experts."""
OUTLIER_GAINS = {"attn_output": 256, "ssm_out": 2048, "ffn_down_exps": 2048}
OUTLIER_SPACING = 128
"""One output in each block of the wire format is an outlier."""
MASSIVE_CHANNELS, MASSIVE_GAIN, NORM_GAIN = 32, 64, 8
"""The embedding's first channels dominate every norm, so that growing outliers do not shrink a
layer's inputs. The norms' weights make up for them."""
QUERY_GAIN = 3
"""Attention concentrates on a few tokens. An average over all would vanish in a long context."""
EOS = VOCAB - 1
SCALES = {Type.Q4_0: (0, 4.6), Type.Q4_K: (0, 265), Type.Q6_K: (-1, 18.5 * 74)}
SCALES |= {Type.Q8_0: (0, 74), Type.IQ4_NL: (0, 67), Type.Q5_K: (0, 528)}
SCALES |= {Type.IQ2_XXS: (0, 53), Type.IQ3_XXS: (0, 143)}
"""Which float16 of a block is its scale, and the deviation of random blocks at a scale of one."""

Shape = tuple[int, ...]


def tensors(
    layers: int, vocab: int = VOCAB, matrices: Type = Type.Q4_0
) -> Iterator[tuple[str, Type, Shape]]:
    yield "token_embd", Type.Q4_0, (vocab, HIDDEN)
    yield "output_norm", Type.F32, (HIDDEN,)
    yield "output", Type.Q6_K, (vocab, HIDDEN)
    for layer in range(layers):
        for name, kind, shape in (
            ("attn_norm", Type.F32, (HIDDEN,)),
            ("attn_q", matrices, (HEADS * HEAD_DIM, HIDDEN)),
            ("attn_k", matrices, (KV_HEADS * HEAD_DIM, HIDDEN)),
            ("attn_v", matrices, (KV_HEADS * HEAD_DIM, HIDDEN)),
            ("attn_q_norm", Type.F32, (HEAD_DIM,)),
            ("attn_k_norm", Type.F32, (HEAD_DIM,)),
            ("attn_output", matrices, (HIDDEN, HEADS * HEAD_DIM)),
            ("ffn_norm", Type.F32, (HIDDEN,)),
            ("ffn_gate_inp", Type.F32, (EXPERTS, HIDDEN)),
            ("ffn_gate_exps", matrices, (EXPERTS, EXPERT_WIDTH, HIDDEN)),
            ("ffn_up_exps", matrices, (EXPERTS, EXPERT_WIDTH, HIDDEN)),
            ("ffn_down_exps", matrices, (EXPERTS, HIDDEN, EXPERT_WIDTH)),
        ):
            yield f"blk.{layer}.{name}", kind, shape


def tensor_bytes(kind: Type, shape: Shape) -> int:
    return math.prod(gguf.quant_shape_to_byte_shape(shape, kind))


def weights_bytes(layers: int) -> int:
    return sum(tensor_bytes(kind, shape) for _, kind, shape in tensors(layers))


def random_tensor(rng: np.random.Generator, kind: Type, shape: Shape, gain: int = 1) -> np.ndarray:
    if len(shape) == 1:
        return np.ones(shape, np.float32)
    if kind in (Type.F32, Type.BF16):
        bits = (rng.standard_normal(shape, np.float32) * np.float32(DEVIATION)).view(np.uint32)
        if kind == Type.BF16:
            return (bits >> 16).astype(np.uint16)
        return (bits & 0xFFFF0000).view(np.float32)
    raw = rng.bit_generator.random_raw(tensor_bytes(kind, shape) // 8)
    column, deviation = SCALES[kind]
    blocks = raw.view(np.uint16).reshape(-1, gguf.GGML_QUANT_SIZES[kind][1] // 2)
    scales = blocks[:, column]
    scales &= 0x801F  # a random sign keeps the mean at zero; the low bits vary the magnitude
    scales |= np.float16(gain * DEVIATION / deviation).view(np.uint16) & 0x7FE0
    if centre := {Type.Q4_K: 8, Type.Q5_K: 16}.get(kind):  # the minimums centre the codes
        blocks[:, 1] = (centre * scales.view(np.float16)).view(np.uint16)
    return raw.view(np.uint8)


def with_outliers(name: str, kind: Type, shape: Shape, values: np.ndarray) -> np.ndarray:
    """Changes a tensor of a model with Qwen's hidden size and a Q4_0 embedding, in place."""
    role = name.removesuffix(".weight").rpartition(".")[2]
    if role == "attn_q_norm":
        values *= QUERY_GAIN
    elif role.endswith("_norm") and shape[0] % HIDDEN == 0:
        weights = values.reshape(-1, HIDDEN)
        weights *= NORM_GAIN
        weights[:, :MASSIVE_CHANNELS] = weights[:, ::OUTLIER_SPACING] = 0
    elif role == "token_embd":
        _scales(kind, shape, values)[:, 0] *= MASSIVE_GAIN
    elif role in OUTLIER_GAINS:
        _scales(kind, shape, values)[::OUTLIER_SPACING] *= OUTLIER_GAINS[role]
    return values


def _scales(kind: Type, shape: Shape, values: np.ndarray) -> np.ndarray:
    """Returns a view of the scales, with those of the minimums, by row and block."""
    block, block_bytes = gguf.GGML_QUANT_SIZES[kind]
    first, count = SCALES[kind][0] % (block_bytes // 2), 1 + (kind in (Type.Q4_K, Type.Q5_K))
    blocks = values.view(np.float16).reshape(-1, shape[-1] // block, block_bytes // 2)
    return blocks[..., first : first + count]


def byte_pairs(size: int) -> tuple[list[str], list[str]]:
    """Returns the tokens and merges of a byte-level BPE: all bytes, then lowercase strings of
    growing length."""
    alphabet = sorted(ByteLevel.alphabet())
    spellings = (itertools.product(string.ascii_lowercase, repeat=n) for n in (2, 3, 4))
    words = [*map("".join, itertools.islice(itertools.chain(*spellings), size - len(alphabet)))]
    return [*alphabet, *words], [f"{word[:-1]} {word[-1]}" for word in words]


def add_vocabulary(writer: gguf.GGUFWriter, size: int = VOCAB, chat: ChatFormat = CHATML) -> None:
    """The special tokens come last."""
    tokens, merges = byte_pairs(size - len(chat.special))
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("qwen2")
    writer.add_token_list([*tokens, *chat.special])
    normal = [gguf.TokenType.NORMAL] * len(tokens)
    writer.add_token_types(normal + [gguf.TokenType.CONTROL] * len(chat.special))
    writer.add_token_merges(merges)
    writer.add_eos_token_id(size - 1)
    writer.add_chat_template(chat.template)


def add_shape(writer: gguf.GGUFWriter, layers: int) -> None:
    writer.add_block_count(layers)
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(HIDDEN)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KV_HEADS)
    writer.add_key_length(HEAD_DIM)
    writer.add_value_length(HEAD_DIM)
    writer.add_expert_count(EXPERTS)
    writer.add_expert_used_count(TOP_K)
    writer.add_expert_feed_forward_length(EXPERT_WIDTH)
    writer.add_feed_forward_length(TOP_K * EXPERT_WIDTH)
    writer.add_rope_freq_base(1e6)
    writer.add_layer_norm_rms_eps(1e-6)
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q4_0)


def write(path: Path, layers: int = LAYERS, vocab: int = VOCAB, matrices: Type = Type.Q4_0) -> None:
    """`matrices` is the type of those in the layers."""
    writer, rng = gguf.GGUFWriter(path, "qwen3moe"), np.random.default_rng(0)
    add_shape(writer, layers)
    add_vocabulary(writer, vocab)
    for name, kind, shape in tensors(layers, vocab, matrices):
        size = tensor_bytes(kind, shape)
        writer.add_tensor_info(f"{name}.weight", shape, np.dtype(np.float32), size, kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for name, kind, shape in tensors(layers, vocab, matrices):
        gain = EMBEDDING_GAIN if name == "token_embd" else 1
        values = random_tensor(rng, kind, shape, gain)
        writer.write_tensor_data(with_outliers(name, kind, shape, values))
    writer.close()
