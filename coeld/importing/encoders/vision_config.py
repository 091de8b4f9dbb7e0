"""Reads the sizes and tensor names of the vision encoder in a Hugging Face folder or mmproj file.

Tensors get their mmproj names here, whatever the source.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeVar

import msgspec
from msgspec import Meta, Struct

from coeld.errors import UnsupportedModel
from coeld.importing.families.settings import text_config
from coeld.importing.formats.checkpoint import Checkpoint, unusable
from coeld.importing.formats.hf_folder import PROCESSORS, HfFolder
from coeld.importing.formats.ollama_gguf import ENCODER_TENSORS
from coeld.store.shape import Count, Shape
from coeld.store.vision import Family, Section, Small, Tower

T = TypeVar("T")
Positive = Annotated[float, Meta(gt=0, lt=1e9)]

MODEL_TYPES: Final[dict[str, Family]] = {
    "idefics3": "idefics3",
    "qwen3_5": "qwen3_5",
    "qwen3_5_moe": "qwen3_5",
    "qwen4": "qwen3_5",
    "qwen4_moe": "qwen3_5",
    "qwen4_exp": "qwen3_5",
    "gemma4": "gemma4",
}
PROJECTOR_TYPES: Final[dict[str, Family]] = {
    "idefics3": "idefics3",
    "qwen3vl_merger": "qwen3_5",
    "gemma4v": "gemma4",
}
TOWERS: Final = re.compile(r"model\.(vision_model|connector|visual|vision_tower|embed_vision)\.")
RENAMED: Final = (
    (r"^(encoder\.layers|blocks)\.", "v.blk."),
    (r"\.linear\.weight$", ".weight"),
    (r"\.(layer_norm1|norm1|input_layernorm)\.", ".ln1."),
    (r"\.(layer_norm2|norm2|pre_feedforward_layernorm)\.", ".ln2."),
    (r"\.post_attention_layernorm\.", ".attn_post_norm."),
    (r"\.post_feedforward_layernorm\.", ".ffn_post_norm."),
    (r"\.(self_attn\.o(ut)?_proj|attn\.proj)\.", ".attn_out."),
    (r"\.(?:self_)?attn\.(qkv|[qk]_norm|[qkv])(?:_proj)?\.", r".attn_\1."),
    (r"\.mlp\.(linear_)?fc1\.", ".ffn_up."),
    (r"\.mlp\.(linear_)?fc2\.", ".ffn_down."),
    (r"\.mlp\.(gate|up|down)_proj\.", r".ffn_\1."),
    (
        r"^(embeddings\.patch_embedding|patch_embed\.proj|patch_embedder\.input_proj)",
        "v.patch_embd",
    ),
    (r"^(embeddings\.position_embedding|pos_embed)\.", "v.position_embd."),
    (r"^patch_embedder\.position_embedding_table$", "v.position_embd.weight"),
    (r"^(post_layernorm|merger\.norm)\.", "v.post_ln."),
    (r"^std_", "v.std_"),
    (r"^modality_projection\.proj\.", "mm.model.fc."),
    (r"^merger\.linear_fc1\.", "mm.0."),
    (r"^merger\.linear_fc2\.", "mm.2."),
    (r"^embedding_projection\.", "mm.input_projection."),
)
"""These substitutions turn the names within one of a folder's TOWERS into mmproj names."""
KEYS: Final = {
    "depth": "num_hidden_layers",
    "block_count": "num_hidden_layers",
    "embedding_length": "hidden_size",
    "feed_forward_length": "intermediate_size",
    "num_heads": "num_attention_heads",
    "attention.head_count": "num_attention_heads",
    "rms_norm_eps": "layer_norm_eps",
    "attention.layer_norm_epsilon": "layer_norm_eps",
    "hidden_activation": "hidden_act",
    "spatial_merge_size": "scale_factor",
    "pooling_kernel_size": "scale_factor",
    "projector.scale_factor": "scale_factor",
    "shortest_edge": "min_pixels",
    "image_min_pixels": "min_pixels",
    "image_max_pixels": "max_pixels",
    "preproc_image_size": "longest_edge",
}
"""Maps the keys of other families and of mmproj files to the fields of `_Keys`."""


class _Keys(Struct):
    """Holds the keys of the encoder and its image processor, with the released models' defaults."""

    num_hidden_layers: Small = 12
    hidden_size: Count = 768
    intermediate_size: Count = 3072
    num_attention_heads: Small = 12
    patch_size: Small = 16
    image_size: Annotated[int, Meta(ge=1, le=2048)] = 512
    scale_factor: Small | None = None
    layer_norm_eps: Positive = 1e-6
    hidden_act: str = "gelu_pytorch_tanh"
    rope_theta: Positive | None = None
    image_mean: tuple[float, float, float] | None = None
    image_std: tuple[Positive, Positive, Positive] | None = None
    do_normalize: bool = True
    do_image_splitting: bool = True
    longest_edge: Count | None = None
    min_pixels: Count = 256 * 256
    max_pixels: Count | None = None
    max_soft_tokens: Annotated[int, Meta(ge=1, le=4096)] = 280


@dataclass(frozen=True, slots=True)
class VisionConfig:
    """Holds what the graph is built from."""

    checkpoint: Checkpoint
    tower: Tower
    heads: int
    epsilon: float
    theta: float
    mean: tuple[float, ...]
    std: tuple[float, ...]
    """`mean` and `std` normalize each colour, for pixels from 0 to 1."""
    output: int
    """Gives the language model's hidden size."""
    names: Mapping[str, str]
    """Maps each tensor's mmproj name to its name in the checkpoint."""


def family_of(checkpoint: Checkpoint) -> Family | None:
    """Returns the family of the vision encoder, or None if there is none that coeld knows."""
    config = checkpoint.config
    if checkpoint.kind == "gguf":
        return PROJECTOR_TYPES.get(encoder_name(checkpoint))
    known = isinstance(config.get("vision_config"), dict) and any(
        map(TOWERS.match, checkpoint.tensors)
    )
    return MODEL_TYPES.get(str(config.get("model_type"))) if known else None


def encoder_name(checkpoint: Checkpoint) -> str:
    """Returns the source's name for its vision encoder, supported or not, or "" if it has none."""
    config = checkpoint.config
    if checkpoint.kind != "gguf":
        found = config.get("vision_config") and any("vis" in name for name in checkpoint.tensors)
        return str(config.get("model_type")) if found else ""
    kind = config.get("clip.vision.projector_type") or config.get("clip.projector_type")
    embedded = any(name.startswith(ENCODER_TENSORS) for name in checkpoint.tensors)
    return str(kind or ("ollama" if embedded else ""))


def read_vision_config(checkpoint: Checkpoint, family: Family, shape: Shape) -> VisionConfig:
    """`shape` describes the language model. Raises BadModelFile, UnsupportedModel."""
    given = _folder_keys(checkpoint) if isinstance(checkpoint, HfFolder) else checkpoint.config
    bare = {key.removeprefix("clip.vision."): value for key, value in given.items()}
    known = {KEYS.get(key, key): value for key, value in bare.items() if value is not None}
    keys = _checked(checkpoint, known, _Keys)
    if keys.hidden_act != "gelu_pytorch_tanh" or keys.hidden_size % (4 * keys.num_attention_heads):
        raise UnsupportedModel(
            f"the vision encoder of {checkpoint.source} has an activation or a head size that "
            "coeld does not support."
        )
    usual = 0.0 if family == "gemma4" else 0.5
    mean = keys.image_mean or (usual,) * 3
    std = keys.image_std or (1 - usual,) * 3
    mean, std = (mean, std) if keys.do_normalize else ((0, 0, 0), (1, 1, 1))
    return VisionConfig(
        checkpoint=checkpoint,
        tower=_tower(checkpoint, family, keys, shape),
        heads=keys.num_attention_heads,
        epsilon=1e-6 if family == "qwen3_5" else keys.layer_norm_eps,
        theta=keys.rope_theta or (100.0 if family == "gemma4" else 10_000.0),
        mean=mean,
        std=std,
        output=shape.hidden,
        names=_names(checkpoint),
    )


def _tower(checkpoint: Checkpoint, family: Family, keys: _Keys, shape: Shape) -> Tower:
    merge = keys.scale_factor or (3 if family == "gemma4" else 2)
    text = text_config(checkpoint.config)
    own: dict[str, Any]
    if family == "idefics3":
        edge = (keys.longest_edge or 4 * keys.image_size) if keys.do_image_splitting else 0
        own = {"pixels_min": keys.image_size**2, "pixels_max": max(edge, keys.image_size) ** 2}
    elif family == "gemma4":
        token = (keys.patch_size * merge) ** 2
        own = {"pixels_min": 70 * token, "pixels_max": keys.max_soft_tokens * token}
        # No GGUF key says so, but E2B and E4B attend causally.
        by_default = checkpoint.kind == "gguf" and not shape.layer_embedding
        own["bidirectional"] = by_default or bool(text.get("use_bidirectional_attention"))
    else:
        half = len(shape.rope.inverse_frequencies)
        sections = _object(text.get("rope_parameters")).get("mrope_section")
        sections = sections or (0, (half + 1) // 3, half // 3)
        own = {"pixels_min": keys.min_pixels}
        own["pixels_max"] = keys.max_pixels or keys.longest_edge or 4096 * 4096
        own["rope_sections"] = _checked(checkpoint, sections, tuple[Section, Small, Small])[1:]
    sizes = {"layers": keys.num_hidden_layers, "hidden": keys.hidden_size, "merge": merge}
    sizes |= {"width": keys.intermediate_size, "patch": keys.patch_size}
    return _checked(checkpoint, {"family": family, **sizes, **own}, Tower)


def _folder_keys(folder: HfFolder) -> dict[str, Any]:
    alone, combined = map(folder.json_if_any, PROCESSORS)
    processor = _object(combined.get("image_processor")) or alone
    vision = folder.config["vision_config"]
    outer = {"scale_factor": folder.config.get("scale_factor")}
    rope = _object(vision.get("rope_parameters"))
    return outer | _object(processor.get("size")) | processor | rope | _object(vision)


def _names(checkpoint: Checkpoint) -> dict[str, str]:
    if checkpoint.kind == "gguf":
        return {name: name for name in checkpoint.tensors if not name.startswith(("a.", "mm.a."))}
    return {_renamed(name): name for name in checkpoint.tensors if TOWERS.match(name)}


def _renamed(name: str) -> str:
    name = TOWERS.sub("", name)
    for pattern, replacement in RENAMED:
        name = re.sub(pattern, replacement, name)
    return name


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _checked(checkpoint: Checkpoint, value: Any, kind: type[T]) -> T:
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as exc:
        raise unusable(checkpoint.source, "vision encoder", str(exc)) from exc
