"""Tiny checkpoints that see: the other tiny checkpoints' text models, with seeded encoders."""

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers

from lab.models import tiny_checkpoints, tiny_hybrids
from lab.models.tiny_checkpoints import Arrays, _Draw, write_shards
from lab.models.tiny_configs import HIDDEN

TOWER, WIDTH, PATCH = 32, 48, 4
SIZES = {"hidden_size": TOWER, "intermediate_size": WIDTH, "patch_size": PATCH}
LAYERS = {"num_hidden_layers": 2, "num_attention_heads": 2}
COLOURS = {"image_mean": [0.4, 0.5, 0.6], "image_std": [0.3, 0.25, 0.2]}
GRID = [f"<row_{row}_col_{column}>" for row in (1, 2, 3) for column in (1, 2, 3)]
SPECIAL = {
    "idefics3": [
        "<image>",
        "<fake_token_around_image>",
        "<end_of_utterance>",
        "<global-img>",
        *GRID,
    ],
    "qwen3_5": ["<|image_pad|>", "<|vision_start|>", "<|vision_end|>", "<|video_pad|>"],
    "gemma4": [
        "<|image|>",
        "<|image>",
        "<image|>",
        "<|video|>",
        "<|audio|>",
        "<|audio>",
        "<audio|>",
    ],
}
"""From token 3 on."""
PLACEHOLDERS = {
    "idefics3": "<image>",
    "qwen3_5": "<|vision_start|><|image_pad|><|vision_end|>",
    "gemma4": "\n\n<|image|>\n\n",
}
TEMPLATE = """{% for m in messages %}<|im_start|>{{ m.role }}:{% if m.content is string %} {{ m.content }}\
{% else %}{% for part in m.content %}{{ part.text | trim if part.type == 'text' else 'IMAGE' }}{% endfor %}\
{% endif %}<|im_end|>{% endfor %}<|im_start|>assistant:"""  # noqa: E501
PROCESSORS: dict[str, dict[str, Any]] = {
    "idefics3": COLOURS | {"size": {"longest_edge": 48}, "max_image_size": {"longest_edge": 16}},
    "qwen3_5": COLOURS
    | {"size": {"shortest_edge": 256, "longest_edge": 6400}, "patch_size": PATCH, "merge_size": 2},
    "gemma4": {"max_soft_tokens": 70, "patch_size": PATCH, "do_normalize": False}
    | {"image_mean": [0.0] * 3, "image_std": [1.0] * 3},
}
PIXELS_MAX = {"idefics3": 48 * 48, "qwen3_5": 6400, "gemma4": 70 * 144}
ENCODERS = {family: family for family in SPECIAL} | {
    "qwen4_moe": "qwen3_5",
    "gemma4_edge": "gemma4",
}
"""Maps each checkpoint to the family of its encoder, by which the tables above go."""
TEXTS = "Compare ", " with this one, ", " and say what differs."
"""Before, between and after the two images."""


def image_file(width: int, height: int, seed: int = 0) -> bytes:
    """A PNG file of gradients and noise."""
    y, x = np.indices((height, width))
    noise = np.random.PCG64(seed).random_raw((height, width, 3)) % np.uint64(96)
    pixels = np.stack([x * 159 // width, y * 159 // height, (x // 9 + y // 7) % 2 * 159], -1)
    Image.fromarray((pixels + noise).astype(np.uint8)).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


IMAGES = image_file(150, 100), image_file(61, 130, 1)


def config_of(family: str) -> dict[str, Any]:
    if family == "idefics3":
        vision = SIZES | LAYERS | {"image_size": 16, "layer_norm_eps": 1e-3}
        text = tiny_checkpoints.FAMILIES["llama"].config
        own = {"text_config": text, "vision_config": vision, "scale_factor": 2}
        own |= {"tie_word_embeddings": text["tie_word_embeddings"], "image_token_id": 3}
        return own | {"model_type": family, "architectures": ["Idefics3ForConditionalGeneration"]}
    if ENCODERS[family] == "qwen3_5":
        vision = SIZES | {"depth": 2, "num_heads": 2, "num_position_embeddings": 25}
        vision |= {"out_hidden_size": HIDDEN, "spatial_merge_size": 2}
        own = {"vision_start_token_id": 4, "vision_end_token_id": 5}
    else:
        vision = SIZES | LAYERS | {"num_key_value_heads": 2, "head_dim": 16, "standardize": True}
        vision |= {"position_embedding_size": 64}
        if family == "gemma4_edge":
            vision |= {"standardize": False, "use_clipped_linears": True}
        own = {"boi_token_id": 4, "eoi_token_id": 5, "audio_token_id": 7}
    ids = {"image_token_id": 3, "video_token_id": 6}
    return tiny_hybrids.HYBRIDS[_hybrid(family)] | own | ids | {"vision_config": vision}


def _hybrid(family: str) -> str:
    return "qwen3_5_moe" if family == "qwen3_5" else family


def _linears(draw: _Draw, biased: bool, **sizes: tuple[int, int]) -> Arrays:
    found = {}
    for name, (rows, columns) in sizes.items():
        name = name.replace("__", ".")
        found[f"{name}.weight"] = draw.matrix(rows, columns, 1.3)
        found |= {f"{name}.bias": draw.around(0, 0.2, rows)} if biased else {}
    return found


def _norms(draw: _Draw, biased: bool, names: str, size: int = TOWER) -> Arrays:
    found = {f"{name}.weight": draw.around(1, 0.2, size) for name in names.split()}
    return found | {f"{name}.bias": draw.around(0, 0.2, size) for name in names.split() if biased}


def _under(prefix: str, tensors: Arrays) -> Arrays:
    return {prefix + name: value for name, value in tensors.items()}


def _idefics3(draw: _Draw) -> Arrays:
    found = _norms(draw, True, "post_layernorm") | {
        "embeddings.patch_embedding.weight": draw.around(0, 0.15, TOWER, 3, PATCH, PATCH),
        "embeddings.patch_embedding.bias": draw.around(0, 0.2, TOWER),
        "embeddings.position_embedding.weight": draw.normal(16, TOWER),
    }
    for at in range(2):
        square = {f"self_attn__{name}_proj": (TOWER, TOWER) for name in ("q", "k", "v", "out")}
        layer = _linears(draw, True, **square, mlp__fc1=(WIDTH, TOWER), mlp__fc2=(TOWER, WIDTH))
        found |= _under(
            f"encoder.layers.{at}.", layer | _norms(draw, True, "layer_norm1 layer_norm2")
        )
    connector = _linears(draw, False, modality_projection__proj=(HIDDEN, 4 * TOWER))
    return _under("model.vision_model.", found) | _under("model.connector.", connector)


def _qwen3_5(draw: _Draw) -> Arrays:
    wide = {"merger__linear_fc1": (4 * TOWER,) * 2, "merger__linear_fc2": (HIDDEN, 4 * TOWER)}
    found = _norms(draw, True, "merger.norm") | _linears(draw, True, **wide)
    found["patch_embed.proj.weight"] = draw.around(0, 0.1, TOWER, 3, 2, PATCH, PATCH)
    found["patch_embed.proj.bias"] = draw.around(0, 0.2, TOWER)
    found["pos_embed.weight"] = draw.normal(25, TOWER)
    for at in range(2):
        layer = _linears(draw, True, attn__qkv=(3 * TOWER, TOWER), attn__proj=(TOWER, TOWER))
        layer |= _linears(
            draw, True, mlp__linear_fc1=(WIDTH, TOWER), mlp__linear_fc2=(TOWER, WIDTH)
        )
        found |= _under(f"blocks.{at}.", layer | _norms(draw, True, "norm1 norm2"))
    return _under("model.visual.", found)


def _gemma4(draw: _Draw) -> Arrays:
    found = _linears(draw, False, patch_embedder__input_proj=(TOWER, 3 * PATCH**2))
    found["patch_embedder.position_embedding_table"] = draw.around(0, 0.5, 2, 64, TOWER)
    found |= {"std_bias": draw.normal(TOWER), "std_scale": draw.around(1, 0.3, TOWER)}
    for at in range(2):
        sizes = {f"self_attn__{name}_proj__linear": (TOWER, TOWER) for name in "qkvo"}
        sizes |= {f"mlp__{name}_proj__linear": (WIDTH, TOWER) for name in ("gate", "up")}
        layer = _linears(draw, False, **sizes, mlp__down_proj__linear=(TOWER, WIDTH))
        layer |= _norms(draw, False, "self_attn.q_norm self_attn.k_norm", 16)
        layer |= _norms(draw, False, "input_layernorm post_attention_layernorm")
        layer |= _norms(draw, False, "pre_feedforward_layernorm post_feedforward_layernorm")
        found |= _under(f"encoder.layers.{at}.", layer)
    projection = _linears(draw, False, embedding_projection=(HIDDEN, TOWER))
    return _under("model.vision_tower.", found) | _under("model.embed_vision.", projection)


def _clipped(draw: _Draw, encoder: Arrays) -> Arrays:
    """Gives each matrix limits that many values reach, and removes the standardization."""
    found = {name: w for name, w in encoder.items() if ".std_" not in name}
    for name in (name for name in encoder if name.endswith(".linear.weight")):
        for limit in "input_min", "input_max", "output_min", "output_max":
            value = draw.around(-1.5 if "min" in limit else 1.5, 0.2, 1)
            found[name.replace("linear.weight", limit)] = value.reshape(())
    return found


def tensors_of(family: str, encoder: bool = True) -> Arrays:
    """The encoder's values are coarse, so that its mmproj file compresses well."""
    if family == "idefics3":
        llama = tiny_checkpoints.tensors_of(tiny_checkpoints.FAMILIES["llama"]).items()
        text = {name.replace("model.", "model.text_model."): value for name, value in llama}
    else:
        hybrid = tiny_hybrids.tensors_of(_hybrid(family)).items()
        text = {n: w for n, w in hybrid if "language_model" in n or n == "lm_head.weight"}
    makers = {"idefics3": _idefics3, "qwen3_5": _qwen3_5, "gemma4": _gemma4}
    vision = makers[ENCODERS[family]](_Draw(40))
    if family == "gemma4_edge":
        vision = _clipped(_Draw(41), vision)
    return text | {name: np.rint(w * 16) / 16 for name, w in vision.items() if encoder}


def write_seeing(folder: Path, family: str, encoder: bool = True) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    write_shards(folder, tiny_hybrids.stored(tensors_of(family, encoder)))
    kind = ENCODERS[family]
    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>", *SPECIAL[kind]]
    tokens = special + sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({token: at for at, token in enumerate(tokens)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([AddedToken(token, special=True) for token in special])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text(TEMPLATE.replace("IMAGE", PLACEHOLDERS[kind]))
    for name, value in {
        "config.json": config_of(family),
        "preprocessor_config.json": PROCESSORS[kind],
        "tokenizer_config.json": {"eos_token": "<|im_end|>", "add_bos_token": False},
    }.items():
        (folder / name).write_text(json.dumps(value))
    return folder
