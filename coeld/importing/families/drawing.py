"""How a checkpoint becomes a model: its shape, and where each tensor of the manifest is read from.

A family says what it does differently (`Traits`); what all have in common is here: the names of
attention and norms in both kinds of source, the slices of feed-forward blocks, and the
check of every tensor's presence and shape before anything is read or written.

llama.cpp stores the rows of q and k of some families for interleaved rotary embedding (pairs 2i,
2i+1); they are put back into the half-rotated order (pairs i, i + dim/2) that the engine's kernel
is given. Names and meanings: transformers, models/*/modeling_*.py; llama.cpp, conversion/*.py and
src/models/*.cpp.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import numpy as np
from msgspec import structs

from coeld.common.errors import BadModelFile, UnsupportedModel
from coeld.common.store.shape import HEAD_BLOCK, Shape
from coeld.common.store.slices import slice_count, stripe_count
from coeld.importing.checkpoint import Checkpoint
from coeld.importing.families.family import (
    PARTS,
    Expert,
    Family,
    Floats,
    Source,
    Traits,
    Trunk,
    feed_forward,
)
from coeld.importing.families.rope import FACTORS, read_rope
from coeld.importing.families.settings import Settings

BLOCKS_WANTED: Final = (128, 64, 32, 16)
"""Weights that share one scale in layers: the largest that divides all widths."""
ROWS: Final = 4096
"""Of embedding and head, at a time."""
HEAD_DIM_STEP: Final = 16
"""Of the attention kernel."""
JOINED: Final = "ffn_gate_up_exps."
"""How the tensors of a layer are called that hold two parts of its experts."""
IGNORED: Final = (".rotary_emb.inv_freq", ".attn_rot_embd")
"""Ends of tensors that old files hold and that follow from the configuration."""


@dataclass(frozen=True, slots=True)
class Blueprint:
    """A checked checkpoint: every tensor named here is in it, with that shape. All layers have the
    same, each under names of its own."""

    checkpoint: Checkpoint
    shape: Shape
    tied: bool
    embedding: Source
    head: Source
    norm: Source
    trunk_sources: Trunk
    expert_sources: tuple[Expert, ...]
    """In a dense model one, with the whole feed-forward block, to be sliced."""
    block: int
    """Weights that share one scale in the layers."""

    @property
    def slices(self) -> int:
        """Slices or stripes of each of `expert_sources`."""
        return self.shape.parts // len(self.expert_sources)

    def places(self, index: int) -> range:
        """Which of a layer's `Shape.parts` the slices of one of `expert_sources` become."""
        return range(index, self.shape.parts, len(self.expert_sources))

    def striped(self, block: int) -> "Blueprint":
        """With as many stripes as pay, if its experts are whole. Neurons go in blocks."""
        stripes = stripe_count(self.shape, block) if self.slices == 1 else 1
        return replace(self, shape=structs.replace(self.shape, stripes=stripes))

    def prefix(self, layer: int) -> str:
        """What the names of a layer's tensors begin with."""
        return f"blk.{layer}." if self.checkpoint.kind == "gguf" else f"model.layers.{layer}."

    def rows(self, source: Source) -> Iterator[tuple[int, Floats]]:
        """Embedding or head, some rows at a time, each time with the number of the first: as
        float32 it would be the largest thing in memory. Raises BadModelFile."""
        for start in range(0, self.shape.vocab, ROWS):
            yield start, self.checkpoint.read(source.name, start, start + ROWS)

    def trunk(self, layer: int) -> dict[str, Floats]:
        """A layer without its routed experts, named as in the manifest. Raises BadModelFile."""
        prefix = self.prefix(layer)
        return {
            name: np.concatenate([source.read(self.checkpoint, prefix) for source in sources])
            for name, sources in self.trunk_sources.items()
        }

    def expert(self, layer: int, index: int) -> dict[str, Floats]:
        """One expert, or a dense layer's whole block, named as `Expert`. Raises BadModelFile."""
        sources, prefix = self.expert_sources[index].items(), self.prefix(layer)
        return {name: source.read(self.checkpoint, prefix) for name, source in sources}


def draw(checkpoint: Checkpoint, family: Family, slices: int | None) -> Blueprint:
    """Read the configuration and check all tensors. Raises BadModelFile or UnsupportedModel."""
    settings = Settings(checkpoint, family.architecture)
    traits = family.read(settings)
    shape = _shape(settings, family, traits)
    block, gguf, h = _block(shape), settings.gguf, shape.hidden
    embedding = Source(_embedding(gguf), (shape.vocab, h))
    head = Source("output.weight" if gguf else "lm_head.weight", embedding.shape)
    tied = settings.flag("tie_word_embeddings", "", default=not settings.has(head.name))
    norm = Source("output_norm.weight" if gguf else "model.norm.weight", (h,))
    trunk = _trunk(settings, shape, traits)
    if traits.shared_width:
        shared = _gguf_shared(settings, h, traits) if gguf else family.shared(h, traits)
        trunk |= {f"shared_{name}": (source,) for name, source in shared.items()}
    joined = settings.has(f"blk.0.{JOINED}weight")
    feed = partial(_gguf_expert, joined) if gguf else family.expert
    experts = [feed(h, traits, expert) for expert in range(traits.experts)]
    for name in trunk.keys() & {"o", "o.b", "shared_down"}:
        trunk[name] = tuple(source.scaled(traits.residual_scale) for source in trunk[name])
    for expert in experts:
        for name in expert.keys() & {"down", "down.b"}:
            expert[name] = expert[name].scaled(traits.residual_scale)
    blueprint = Blueprint(
        checkpoint=checkpoint,
        shape=_sliced(shape, block, slices),
        tied=tied,
        embedding=embedding,
        head=embedding if tied else head,
        norm=norm.scaled(traits.logits_scale),
        trunk_sources=trunk,
        expert_sources=tuple(experts),
        block=block,
    )
    settings.refuse_what_nobody_asked_for()
    _check(blueprint)
    return blueprint if slices else blueprint.striped(block)


def _embedding(gguf: bool) -> str:
    return "token_embd.weight" if gguf else "model.embed_tokens.weight"


def _shape(settings: Settings, family: Family, traits: Traits) -> Shape:
    """In a dense model as if the feed-forward block were one expert."""
    hidden = settings.count("hidden_size", "embedding_length")
    heads = settings.count("num_attention_heads", "attention.head_count")
    kv_heads = settings.count("num_key_value_heads", "attention.head_count_kv", heads)
    head_dim = settings.count("head_dim", "attention.key_length", max(1, hidden // heads))
    for name in ("attention.value_length", "rope.dimension_count"):
        if settings.gguf and settings.count("", name, head_dim) != head_dim:
            settings.refuse(name, settings.value("", name))
    if traits.top_k > traits.experts:
        settings.bad("num_experts_per_tok", "expert_used_count", traits.top_k)
    if heads % kv_heads or head_dim % HEAD_DIM_STEP:
        raise UnsupportedModel(
            f"{heads} heads of {head_dim} values over {kv_heads} key-value heads: coeld needs a "
            f"whole number of heads for each, and a multiple of {HEAD_DIM_STEP} values per head."
        )
    rows = (settings.shape(_embedding(settings.gguf)) or (1,))[0]  # `_check` misses it
    epsilon = None if settings.gguf else traits.norm_epsilon
    return Shape(
        family=family.name,
        layers=settings.count("num_hidden_layers", "block_count"),
        hidden=hidden,
        heads=heads,
        kv_heads=kv_heads,
        head_dim=head_dim,
        experts=traits.experts,
        top_k=traits.top_k,
        expert_width=traits.width,
        vocab=settings.count("vocab_size", "vocab_size", rows),
        context_max=settings.count("max_position_embeddings", "context_length"),
        norm_epsilon=settings.number("rms_norm_eps", "attention.layer_norm_rms_epsilon", epsilon),
        rope=read_rope(settings, head_dim, traits.theta, traits.yarn_truncate),
        attention_scale=traits.attention_scale or head_dim**-0.5,
        routing=traits.routing,
        activation=traits.activation,
        qk_norm=traits.qk_norm,
        windows=traits.windows,
        shared_width=traits.shared_width,
        embedding_scale=traits.embedding_scale,
    )


def _block(shape: Shape) -> int:
    widths = (shape.hidden, shape.heads * shape.head_dim, shape.expert_width, shape.shared_width)
    for block in BLOCKS_WANTED:
        if all(width % block == 0 for width in widths) and shape.hidden % HEAD_BLOCK == 0:
            return block
    raise UnsupportedModel(
        f"widths {widths} (embedding, attention, feed-forward, shared expert) are not all "
        f"multiples of {BLOCKS_WANTED[-1]} (the first: of {HEAD_BLOCK}); coeld stores weights in "
        "blocks of that many."
    )


def _sliced(shape: Shape, block: int, asked: int | None) -> Shape:
    """With an expert for each slice."""
    count = slice_count(shape, block, asked)
    return structs.replace(
        shape,
        experts=shape.experts * count,
        top_k=shape.top_k * count,
        expert_width=shape.expert_width // count,
        slices=count if shape.routing else 1,
    )


def _trunk(settings: Settings, shape: Shape, traits: Traits) -> Trunk:
    """Attention, norms and router: what all families call alike."""
    h, d, gguf = shape.hidden, shape.head_dim, settings.gguf
    q, kv = shape.heads * d, shape.kv_heads * d
    post, ffn = traits.ffn_norm

    def one(in_folder: str, in_gguf: str, *want: int) -> tuple[Source, ...]:
        return (Source(in_gguf if gguf else in_folder, want),)

    trunk: Trunk = {  # in the order in which blobs hold them
        "attention_norm": one("input_layernorm.weight", "attn_norm.weight", h),
        "ffn_norm": one(f"{post}.weight", f"{ffn}.weight", h),
        "qkv": _qkv(shape, gguf, traits.permuted, "weight", h),
        "o": one("self_attn.o_proj.weight", "attn_output.weight", h, q),
    }
    qkv_bias, o_bias = traits.biases
    if qkv_bias:
        trunk["qkv.b"] = _qkv(shape, gguf, traits.permuted, "bias")
    if o_bias:
        trunk["o.b"] = one("self_attn.o_proj.bias", "attn_output.bias", h)
    if traits.qk_norm != "none":
        wide = traits.qk_norm == "all"
        trunk["q_norm"] = one("self_attn.q_norm.weight", "attn_q_norm.weight", q if wide else d)
        trunk["k_norm"] = one("self_attn.k_norm.weight", "attn_k_norm.weight", kv if wide else d)
    if traits.sinks:
        trunk["sinks"] = one("self_attn.sinks", "attn_sinks.weight", shape.heads)
    if traits.routing is not None:
        router, experts = traits.router, traits.experts
        trunk["router.w"] = one(f"{router}.weight", "ffn_gate_inp.weight", experts, h)
        if traits.router_bias:
            trunk["router.b"] = one(f"{router}.bias", "ffn_gate_inp.bias", experts)
    return trunk


def _qkv(shape: Shape, gguf: bool, permuted: bool, end: str, *columns: int) -> tuple[Source, ...]:
    def part(name: str, heads: int) -> Source:
        full = f"attn_{name}.{end}" if gguf else f"self_attn.{name}_proj.{end}"
        turned = gguf and permuted and name != "v"
        source = Source(full, (heads * shape.head_dim, *columns))
        return source.then(partial(half_rotated, heads=heads)) if turned else source

    return part("q", shape.heads), part("k", shape.kv_heads), part("v", shape.kv_heads)


def half_rotated(weight: Floats, heads: int) -> Floats:
    """Rows of each head from order 0, d/2, 1, d/2+1, … back to 0, 1, …, d-1."""
    rows, *columns = weight.shape
    pairs = weight.reshape(heads, rows // heads // 2, 2, *columns)
    return pairs.swapaxes(1, 2).reshape(weight.shape)


def _gguf_shared(settings: Settings, h: int, traits: Traits) -> Expert:
    shared = feed_forward("ffn_{}_shexp.weight", h, traits.shared_width)
    if traits.shared_score:
        name = "ffn_gate_inp_shexp.weight"
        flat = settings.shape(f"blk.0.{name}") == (h,)  # in older files
        row = Source(name, (h,) if flat else (1, h), change=lambda row: row.reshape(1, -1))
        shared["score"] = row
    return shared


def _gguf_expert(joined: bool, h: int, traits: Traits, expert: int) -> Expert:
    """One tensor for all experts of a layer, or one block in a dense layer. `joined`: the rows of
    "up" follow those of "gate" in one tensor."""
    width = traits.width
    if traits.routing is None:
        return feed_forward("ffn_{}.weight", h, width)
    own = feed_forward("ffn_{}_exps.weight", h, width)
    if traits.router_bias:
        own |= {f"{x}.b": Source(f"ffn_{x}_exps.bias", own[x].shape[:1]) for x in PARTS}
    if joined:
        for end, of in {"": "weight", ".b": "bias"}.items():
            if f"gate{end}" in own:
                both = Source(JOINED + of, (2 * width, *own[f"gate{end}"].shape[1:]))
                own[f"gate{end}"] = both.then(lambda rows: rows[:width])
                own[f"up{end}"] = both.then(lambda rows: rows[width:])
    return {
        name: replace(source, shape=(traits.experts, *source.shape), index=expert)
        for name, source in own.items()
    }


def _tensors(blueprint: Blueprint) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Names and shapes of all tensors that are needed, some of them several times."""
    for source in (blueprint.embedding, blueprint.head, blueprint.norm):
        yield source.name, source.shape
    in_layers = [source for sources in blueprint.trunk_sources.values() for source in sources]
    in_layers += [source for expert in blueprint.expert_sources for source in expert.values()]
    in_layers += [source.beside for source in in_layers if source.beside is not None]
    shapes = {source.name: source.shape for source in in_layers}
    for layer in range(blueprint.shape.layers):
        for name, shape in shapes.items():
            yield blueprint.prefix(layer) + name, shape


def _check(blueprint: Blueprint) -> None:
    """Every tensor that is needed is there with its shape, and no other is."""
    checkpoint, known = blueprint.checkpoint, set()
    tensors = checkpoint.tensors
    for name, shape in _tensors(blueprint):
        known.add(name)
        found = tensors[name].shape if name in tensors else "no such tensor"
        if found != shape:
            raise BadModelFile(
                f"tensor {name!r} of {checkpoint.source}: {found}, expected {shape}. "
                "The file is incomplete or damaged; get it again."
            )
    if blueprint.tied:
        known.add("lm_head.weight")  # some tools write the embedding twice
    if checkpoint.kind == "gguf":
        known.add(FACTORS)
    for name in sorted(tensors.keys() - known):
        if not name.endswith(IGNORED):
            raise UnsupportedModel(
                f"{checkpoint.source} has a tensor {name!r} that models of the family "
                f"{blueprint.shape.family!r} do not have here: coeld would compute something else."
            )
