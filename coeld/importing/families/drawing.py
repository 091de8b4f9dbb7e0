"""Maps a checkpoint to a model: its shape, and where each tensor of the manifest is read from.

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
from itertools import accumulate
from typing import Any, Final

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from coeld.errors import BadModelFile, UnsupportedModel
from coeld.importing.families.family import (
    PARTS,
    Expert,
    Family,
    Floats,
    TensorSource,
    Traits,
    Trunk,
    as_shared,
    feed_forward,
    read_attention,
    stacked,
    tensor,
)
from coeld.importing.families.rope import FACTORS, read_rope
from coeld.importing.families.settings import Settings
from coeld.importing.formats.checkpoint import Checkpoint
from coeld.store.shape import (
    HEAD_BLOCK,
    STATE_COLUMNS,
    Attention,
    Shape,
    output_matrices,
    trunk_matrices,
)
from coeld.store.slices import divide
from coeld.store.tensors import HEAD_DIM_STEP, runs

BLOCKS_WANTED: Final = (128, 64, 32, 16)
"""The largest of these that divides all widths is the number of weights that share a scale."""
ROWS: Final = 4096
"""This many rows of the embedding and the head are read at a time."""
MULTIMODAL: Final = ("model.language_model.", "model.text_model.", "language_model.model.")
"""Multimodal Hugging Face folders use these prefixes in place of "model."."""
LM_HEAD: Final = "lm_head.weight"
JOINED: Final = "ffn_gate_up_exps."
"""Tensors with this prefix hold both the gate and the up matrices of a layer's experts."""
IGNORED: Final = (".rotary_emb.inv_freq", ".attn_rot_embd")
"""Old files hold tensors with these suffixes, which follow from the configuration."""


@dataclass(frozen=True, slots=True)
class Blueprint:
    """Describes a checked checkpoint: every tensor named here is in it, with that shape."""

    checkpoint: Checkpoint
    shape: Shape
    tied: bool
    embedding: TensorSource
    head: TensorSource
    norm: TensorSource
    output_gates: dict[str, TensorSource]
    """Holds the sources of `output_matrices`."""
    trunk_sources: tuple[Trunk, ...]
    """Holds the sources of each layer's trunk."""
    expert_sources: tuple[Expert, ...]
    """Holds the sources of each expert, which are alike in all layers with experts. A dense model
    has one, the whole feed-forward block."""
    block: int
    """This many weights share one scale in the layers."""
    layers_prefix: str
    padding: int = 0
    """Each of `expert_sources` gets this many more neurons, whose weights are zero."""
    tail_sources: tuple[Expert, ...] = ()
    """These replace `expert_sources` in a tail with wider experts."""
    layer_table: TensorSource | None = None
    """Holds the per-layer embeddings, with a row for each token."""

    def of_layer(self, layer: int) -> "Blueprint":
        """Returns the blueprint in which all experts are as wide as this layer's."""
        shape = self.shape.of_layer(layer)
        factor = self.shape.tail_widening if layer >= shape.tail_start else 1
        sources = self.tail_sources if factor > 1 else self.expert_sources
        return replace(self, shape=shape, expert_sources=sources, padding=self.padding * factor)

    @property
    def reread(self) -> set[str]:
        """Names the tensors that every layer reads, which a download must therefore keep."""
        return {s.name for each in self.trunk_sources[0].values() for s in each if s.common}

    def experts_of(self, layer: int) -> range:
        """Returns the indices into `expert_sources` that a layer has."""
        return range(0 if layer < self.shape.dense_layers else len(self.expert_sources))

    @property
    def slices(self) -> int:
        """Counts the slices or stripes of each of `expert_sources`."""
        return self.shape.parts // len(self.expert_sources)

    def places(self, index: int) -> range:
        """Returns the indices among a layer's `Shape.parts` of one source expert's slices."""
        return range(index, self.shape.parts, len(self.expert_sources))

    def divided(self, block: int, asked: int | None) -> "Blueprint":
        """Returns the blueprint with its whole experts cut into slices or stripes, which hold whole
        blocks of `block` neurons. Raises UnsupportedModel."""
        whole = self.shape
        cut = divide(whole, block, asked)
        shape = structs.replace(
            whole,
            experts=whole.experts * cut.slices,
            top_k=whole.top_k * cut.slices,
            expert_width=cut.width * cut.stripes,
            slices=cut.slices if whole.routing else 1,
            stripes=cut.stripes,
        )
        return replace(self, shape=shape, padding=cut.neurons - whole.expert_width)

    def prefix(self, layer: int) -> str:
        """Returns the prefix of the names of a layer's tensors."""
        return f"{self.layers_prefix}{layer}."

    def rows(self, source: TensorSource) -> Iterator[tuple[int, Floats]]:
        """Yields the embedding or head in pieces, each with the index of its first row. Whole, it
        would be the largest thing in memory. Raises BadModelFile."""
        for start in range(0, self.shape.vocab, ROWS):
            yield start, self.checkpoint.read(source.name, start, start + ROWS)

    def trunk(self, layer: int) -> dict[str, Floats]:
        """Reads a layer without its routed experts, named as in the manifest. Raises
        BadModelFile."""
        prefix = self.prefix(layer)
        return {
            name: np.concatenate([source.read(self.checkpoint, prefix) for source in sources])
            for name, sources in self.trunk_sources[layer].items()
        }

    def expert(self, layer: int, index: int) -> dict[str, Floats]:
        """Reads one expert, or a dense layer's whole block, with its padding and named as `Expert`.
        Raises BadModelFile."""
        own = self.of_layer(layer)
        sources, prefix = own.expert_sources[index].items(), self.prefix(layer)
        read = ((name, source.read(self.checkpoint, prefix)) for name, source in sources)
        return {name: padded(name, values, own.padding) for name, values in read}


def padded(name: str, values: NDArray[Any], count: int) -> NDArray[Any]:
    """Appends `count` zeros to an expert's tensor, along the axis of its neurons if it has one."""
    if not count or name == "down.b":
        return values
    axis = 1 if name.startswith("down") else 0
    return np.pad(values, [(0, count * (each == axis)) for each in range(values.ndim)])


def build_blueprint(checkpoint: Checkpoint, family: Family, slices: int | None) -> Blueprint:
    """Read the configuration and check all tensors. Raises BadModelFile or UnsupportedModel."""
    settings = Settings(checkpoint, family.architecture)
    traits = family.read(settings)
    shape = read_shape(settings, family, traits)
    block = min(_block(shape), traits.block_max)
    gguf, h, width = settings.gguf, shape.hidden, shape.residual_width
    root = "" if gguf else text_root(settings)
    embedding = TensorSource(_embedding(settings), (shape.vocab, h))
    head = TensorSource("output.weight" if gguf else LM_HEAD, embedding.shape)
    tied = settings.flag("tie_word_embeddings", "", default=not settings.has(head.name))
    norm = _norm(settings, traits, root + traits.final_norm[0], traits.final_norm[1], width)
    joined = settings.has(f"blk.{shape.dense_layers}.{JOINED}weight")
    feed = partial(_gguf_expert, joined) if gguf else family.expert
    experts = [feed(shape, traits, expert) for expert in range(shape.experts)]
    for expert in experts:
        for name in expert.keys() & {"down", "down.b"}:
            expert[name] = expert[name].scaled(traits.residual_scale)
    if shape.layers > len(checkpoint.tensors):
        settings.bad("num_hidden_layers", "block_count", shape.layers)
    widest = shape.of_layer(shape.layers - 1)
    blueprint = Blueprint(
        checkpoint=checkpoint,
        shape=shape,
        tied=tied,
        embedding=embedding,
        head=embedding if tied else head,
        norm=norm.scaled(traits.logits_scale),
        output_gates=_output_gates(root + traits.output_gates[gguf], shape),
        trunk_sources=tuple(
            _trunk(settings, family, traits, shape, at) for at in range(shape.layers)
        ),
        expert_sources=tuple(experts),
        block=block,
        layers_prefix="blk." if gguf else f"{root}layers.",
        tail_sources=(feed(widest, traits, 0),) if shape.tail_widening > 1 else (),
        layer_table=_layer_table(settings, shape) if shape.layer_embedding else None,
    )
    settings.refuse_unread_keys()
    _check(blueprint, traits.skipped)
    return blueprint.divided(block, slices)


def _output_gates(prefix: str, shape: Shape) -> dict[str, TensorSource]:
    return {
        name: TensorSource(f"{prefix}{name.removeprefix('output_')}.weight", (n, k))
        for name, n, k in output_matrices(shape)
    }


def _layer_table(settings: Settings, shape: Shape) -> TensorSource:
    names = f"{text_root(settings)}embed_tokens_per_layer.weight", "per_layer_token_embd.weight"
    return tensor(settings, *names, shape.vocab, shape.layers * shape.layer_embedding)


def text_root(settings: Settings) -> str:
    """Returns the prefix of the language model's tensors in a Hugging Face folder."""
    found = (root for root in MULTIMODAL if settings.has(f"{root}embed_tokens.weight"))
    return next(found, "model.")


def _embedding(settings: Settings) -> str:
    return "token_embd.weight" if settings.gguf else f"{text_root(settings)}embed_tokens.weight"


def read_shape(settings: Settings, family: Family, traits: Traits) -> Shape:
    """Reads the shape without any tensor. A dense feed-forward block counts as one expert."""
    first = _first_attention(settings, traits)
    experts = top_k = 1
    if traits.routing:
        experts = settings.count(traits.experts_key, "expert_count")
        top_k = settings.count(traits.top_k_key, "expert_used_count", of=range(1, experts + 1))
    rows = (settings.shape(_embedding(settings)) or (1,))[0]  # `_check` misses it
    epsilon = None if settings.gguf else traits.norm_epsilon
    declared_context = settings.count("max_position_embeddings", "context_length")
    rope = traits.rope or read_rope(settings, first.head_dim, traits.theta, traits.yarn_truncate)
    shape = Shape(
        family=family.name,
        layers=len(traits.mixers) or settings.count("num_hidden_layers", "block_count"),
        hidden=settings.count("hidden_size", "embedding_length"),
        heads=first.heads,
        kv_heads=first.kv_heads,
        head_dim=first.head_dim,
        experts=experts,
        top_k=top_k,
        expert_width=traits.width,
        vocab=settings.count("vocab_size", "vocab_size", rows),
        context_max=max(declared_context, settings.scaled_context),
        norm_epsilon=settings.number(
            traits.epsilon_key, "attention.layer_norm_rms_epsilon", epsilon
        ),
        rope=rope,
        attention_scale=traits.attention_scale or first.head_dim**-0.5,
        routing=traits.routing,
        activation=traits.activation,
        qk_norm=traits.qk_norm,
        windows=traits.windows,
        shared_width=traits.shared_width,
        embedding_scale=traits.embedding_scale,
        mixers=traits.mixers,
        dense_layers=traits.dense_layers,
        dense_width=traits.dense_width,
        post_norms=traits.post_norms,
        logit_cap=traits.logit_cap,
        streams=traits.streams,
        ngrams=traits.ngrams,
        layer_embedding=traits.layer_embedding,
        tail_widening=traits.tail_widening,
    )
    if odd := next((mixer for mixer in shape.mixers if not runs(shape, mixer)), None):
        raise UnsupportedModel(
            f"{settings.checkpoint.source} has a layer {str(odd)[:100]}: coeld needs whole groups "
            f"of heads, of a multiple of {HEAD_DIM_STEP} values ({STATE_COLUMNS} in a delta net)."
        )
    return shape


def _first_attention(settings: Settings, traits: Traits) -> Attention:
    if traits.mixers:
        found = next((mixer for mixer in traits.mixers if isinstance(mixer, Attention)), None)
        return found or settings.refuse("layer_types", "no attention")
    found = read_attention(settings)
    settings.require("", "rope.dimension_count", found.head_dim)
    if found.heads % found.kv_heads or found.head_dim % HEAD_DIM_STEP:
        raise UnsupportedModel(
            f"{found.heads} heads of {found.head_dim} values over {found.kv_heads} key-value "
            "heads: coeld needs a whole number of heads for each, and a multiple of "
            f"{HEAD_DIM_STEP} values per head."
        )
    return found


def _block(shape: Shape) -> int:
    layers = range(len(shape.mixers) or 1)
    columns = (k for layer in layers for _name, _n, k in trunk_matrices(shape, layer=layer))
    widths = tuple(dict.fromkeys((*columns, shape.expert_width)))
    for block in BLOCKS_WANTED:
        if all(width % block == 0 for width in widths) and shape.hidden % HEAD_BLOCK == 0:
            return block
    raise UnsupportedModel(
        f"widths {widths} (embedding, attention, feed-forward) are not all "
        f"multiples of {BLOCKS_WANTED[-1]} (the first: of {HEAD_BLOCK}); coeld stores weights in "
        "blocks of that many."
    )


def _trunk(settings: Settings, family: Family, traits: Traits, shape: Shape, layer: int) -> Trunk:
    """Returns the sources of a layer's trunk, in the order in which blobs hold the tensors."""
    h, mixer = shape.hidden, shape.mixer(layer)
    post, ffn = traits.ffn_norm
    own, router = family.layer(settings, shape, layer), traits.router
    trunk: Trunk = {
        "attention_norm": (_norm(settings, traits, "input_layernorm", "attn_norm", h),),
        "ffn_norm": (_norm(settings, traits, post, ffn, h),),
    }
    if isinstance(mixer, Attention):
        trunk |= _attention(settings, traits, mixer, h, layer)
    rest: dict[str, TensorSource] = {}
    if shape.routes(layer):
        weight = tensor(settings, f"{router}.weight", "ffn_gate_inp.weight", shape.experts, h)
        bias = tensor(settings, f"{router}.bias", "ffn_gate_inp.bias", shape.experts)
        rest = {"router.w": weight} | ({"router.b": bias} if traits.router_bias else {})
    if traits.shared_width and "shared_gate" not in own:
        gguf = settings.gguf
        rest |= as_shared(_gguf_shared(settings, h, traits) if gguf else family.shared(h, traits))
    trunk |= {name: (source,) for name, source in (rest | own).items()}
    for name in trunk.keys() & {"o", "o.b", "shared_down"}:
        trunk[name] = tuple(source.scaled(traits.residual_scale) for source in trunk[name])
    return trunk


def _norm(
    settings: Settings, traits: Traits, in_folder: str, in_gguf: str, size: int
) -> TensorSource:
    source = tensor(settings, f"{in_folder}.weight", f"{in_gguf}.weight", size)
    offset = traits.norm_offset
    return source.then(lambda w: w + np.float32(offset)) if offset and not settings.gguf else source


def _attention(settings: Settings, traits: Traits, mixer: Attention, h: int, layer: int) -> Trunk:
    d = mixer.head_dim
    qkv_bias, o_bias = traits.biases
    q, kv = mixer.heads * d, mixer.kv_heads * d
    one = partial(tensor, settings)
    trunk: Trunk = {
        "qkv": _qkv(settings, mixer, layer, traits.permuted, "weight", h),
        "o": (one("self_attn.o_proj.weight", "attn_output.weight", h, q),),
    }
    if qkv_bias:
        trunk["qkv.b"] = _qkv(settings, mixer, layer, traits.permuted, "bias")
    if o_bias:
        trunk["o.b"] = (one("self_attn.o_proj.bias", "attn_output.bias", h),)
    if traits.qk_norm != "none":
        for name, width in (("q_norm", q), ("k_norm", kv))[: len(mixer.projections)]:
            size = width if traits.qk_norm == "all" else d
            trunk[name] = (_norm(settings, traits, f"self_attn.{name}", f"attn_{name}", size),)
    if traits.sinks:
        trunk["sinks"] = (one("self_attn.sinks", "attn_sinks.weight", mixer.heads),)
    return trunk


def _qkv(
    settings: Settings, mixer: Attention, layer: int, permuted: bool, end: str, *columns: int
) -> tuple[TensorSource, ...]:
    """llama.cpp's converter joins the rows of all three in one tensor with --fuse-qkv."""
    fused = TensorSource(f"attn_qkv.{end}", (sum(mixer.projections), *columns))

    def part(name: str, rows: int, stop: int) -> TensorSource:
        names = f"self_attn.{name}_proj.{end}", f"attn_{name}.{end}"
        source, heads = tensor(settings, *names, rows, *columns), rows // mixer.head_dim
        if settings.has(f"blk.{layer}.{fused.name}"):
            source = fused.then(lambda joined: joined[stop - rows : stop])
        turned = settings.gguf and permuted and name != "v"
        return source.then(partial(half_rotated, heads=heads)) if turned else source

    return tuple(map(part, "qkv", mixer.projections, accumulate(mixer.projections)))


def half_rotated(weight: Floats, heads: int) -> Floats:
    """Reorders the rows of each head from order 0, d/2, 1, d/2+1, … back to 0, 1, …, d-1."""
    rows, *columns = weight.shape
    pairs = weight.reshape(heads, rows // heads // 2, 2, *columns)
    return pairs.swapaxes(1, 2).reshape(weight.shape)


def _gguf_shared(settings: Settings, h: int, traits: Traits) -> Expert:
    shared = feed_forward("ffn_{}_shexp.weight", h, traits.shared_width)
    if traits.shared_score:
        name = "ffn_gate_inp_shexp.weight"
        flat = settings.shape(f"blk.0.{name}") == (h,)  # in older files
        row = TensorSource(name, (h,) if flat else (1, h), change=lambda row: row.reshape(1, -1))
        shared["score"] = row
    return shared


def _gguf_expert(joined: bool, shape: Shape, traits: Traits, expert: int) -> Expert:
    """Returns an expert's sources in a GGUF file, where one tensor holds all experts of a layer. If
    `joined`, the rows of "up" follow those of "gate" in one tensor."""
    h, width = shape.hidden, shape.expert_width
    if traits.routing is None:
        return feed_forward("ffn_{}.weight", h, width)
    own = feed_forward("ffn_{}_exps.weight", h, width)
    if traits.router_bias:
        own |= {f"{x}.b": TensorSource(f"ffn_{x}_exps.bias", own[x].shape[:1]) for x in PARTS}
    if joined:
        for end, of in {"": "weight", ".b": "bias"}.items():
            if f"gate{end}" in own:
                both = TensorSource(JOINED + of, (2 * width, *own[f"gate{end}"].shape[1:]))
                own[f"gate{end}"], own[f"up{end}"] = both.split(width)
    return stacked(own, shape.experts, expert)


def _tensors(blueprint: Blueprint) -> Iterator[tuple[str, tuple[int, ...]]]:
    """Yields the names and shapes of all tensors that are needed, some of them several times."""
    ends = blueprint.embedding, blueprint.head, blueprint.norm, blueprint.layer_table
    for source in (*filter(None, ends), *blueprint.output_gates.values()):
        yield source.name, source.shape
    for layer, trunk in enumerate(blueprint.trunk_sources):
        experts = blueprint.of_layer(layer).expert_sources if blueprint.experts_of(layer) else ()
        sources = [source for each in trunk.values() for source in each]
        sources += [source for expert in experts for source in expert.values()]
        sources += [source.beside for source in sources if source.beside is not None]
        for source in {source.name: source for source in sources}.values():
            yield source.full_name(blueprint.prefix(layer)), source.shape


def untie_trained_head(blueprint: Blueprint) -> bool:
    """Untie a checkpoint whose head differs from its embedding, as transformers does, and return
    whether it did. Merged fine-tunes are often saved so. Reads both tensors. Raises ModelError."""
    checkpoint, embedding = blueprint.checkpoint, blueprint.embedding
    if not blueprint.tied or LM_HEAD not in checkpoint.tensors:
        return False
    if checkpoint.tensors[LM_HEAD].shape == embedding.shape and all(
        np.array_equal(rows, checkpoint.read(LM_HEAD, start, start + ROWS))
        for start, rows in blueprint.rows(embedding)
    ):
        return False
    checkpoint.config = {**checkpoint.config, "tie_word_embeddings": False}
    return True


def other_tensors(blueprint: Blueprint) -> set[str]:
    """Returns the checkpoint's tensors that are not part of the blueprint's layers and ends."""
    checkpoint = blueprint.checkpoint
    known = {name for name, _ in _tensors(blueprint)}
    known.add(FACTORS if checkpoint.kind == "gguf" else LM_HEAD)  # see untie_trained_head
    return {name for name in checkpoint.tensors.keys() - known if not name.endswith(IGNORED)}


def _check(blueprint: Blueprint, skipped: tuple[str, ...]) -> None:
    """Checks that every needed tensor is there with its shape, and that no other is."""
    checkpoint = blueprint.checkpoint
    tensors = checkpoint.tensors
    for name, shape in _tensors(blueprint):
        found = tensors[name].shape if name in tensors else "no such tensor"
        if found != shape:
            raise BadModelFile(
                f"tensor {name!r} of {checkpoint.source}: {found}, expected {shape}. "
                "The file is incomplete or damaged; get it again."
            )
    for name in sorted(other_tensors(blueprint)):
        if not name.startswith(skipped):
            raise UnsupportedModel(
                f"{checkpoint.source} has a tensor {name!r} that models of the family "
                f"{blueprint.shape.family!r} do not have: ignoring it could give wrong answers."
            )
