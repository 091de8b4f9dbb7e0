"""A random model with Granite's experts and about a sixteenth of its weights, for fault scenes.

It writes only lowercase words, so each token is one piece of text, and no answer ends by itself.
"""

from pathlib import Path

import gguf
import numpy as np

from lab.models.chat_formats import CHATML
from lab.models.random_gguf import add_vocabulary, random_tensor

NAME = "small-moe"
LAYERS, HIDDEN, HEADS, KV_HEADS, HEAD_DIM = 12, 256, 8, 4, 32
EXPERTS, TOP_K, WIDTH, VOCAB, BYTE_TOKENS = 32, 8, 256, 4096, 256
"""The head exceeds 1 MiB: without such a file, a device measures no disk and offloads nothing."""
LAYER = {
    **dict.fromkeys(("attn_norm", "ffn_norm"), (HIDDEN,)),
    **dict.fromkeys(("attn_q_norm", "attn_k_norm"), (HEAD_DIM,)),
    **dict.fromkeys(("attn_q", "attn_output"), (HIDDEN, HIDDEN)),
    **dict.fromkeys(("attn_k", "attn_v"), (KV_HEADS * HEAD_DIM, HIDDEN)),
    **dict.fromkeys(("ffn_gate_exps", "ffn_up_exps"), (EXPERTS, WIDTH, HIDDEN)),
    "ffn_down_exps": (EXPERTS, HIDDEN, WIDTH),
    "ffn_gate_inp": (EXPERTS, HIDDEN),
}
GAINS = {"token_embd": 32, "attn_output": 4, "ffn_down_exps": 64}
"""With these, the next token depends on the last one, on the context and on the experts."""


def write(path: Path) -> Path:
    writer, rng = gguf.GGUFWriter(path, "qwen3moe"), np.random.default_rng(0)
    writer.add_block_count(LAYERS)
    writer.add_context_length(32768)
    writer.add_embedding_length(HIDDEN)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KV_HEADS)
    writer.add_expert_count(EXPERTS)
    writer.add_expert_used_count(TOP_K)
    writer.add_expert_feed_forward_length(WIDTH)
    writer.add_feed_forward_length(TOP_K * WIDTH)
    writer.add_layer_norm_rms_eps(1e-6)
    add_vocabulary(writer, VOCAB)
    shapes = {"token_embd": (VOCAB, HIDDEN), "output": (VOCAB, HIDDEN), "output_norm": (HIDDEN,)}
    shapes |= {f"blk.{n}.{name}": shape for n in range(LAYERS) for name, shape in LAYER.items()}
    for name, shape in shapes.items():
        kind = gguf.GGMLQuantizationType["F32" if name.endswith(("norm", "inp")) else "Q8_0"]
        gain = GAINS.get(name.rpartition(".")[2], 1)
        values = random_tensor(rng, kind, shape, gain).reshape(*shape[:-1], -1)
        if name == "output":
            values[:BYTE_TOKENS] = values[-len(CHATML.special) :] = 0
        writer.add_tensor(f"{name}.weight", values, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path
