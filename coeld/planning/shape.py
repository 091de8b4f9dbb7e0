"""Reads the sizes of a model, without its weights, from a shape file, a config.json, or the store.

A shape file is TOML with the dimensions of a model; config.json is read by the families that import
such models, so what the plan believes is what an import would do. From the sizes follows what the
planner needs to know (`demand`): bytes per expert and trunk at a width, stored as an import stores
them (blocks with float32 scales; embedding and head in 8 bits; routers in float32), or
in the tensor types of a GGUF file.
"""

from collections import Counter
from dataclasses import replace
from functools import cached_property
from itertools import repeat
from math import ceil, prod
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct, structs

from coeld.errors import ConfigError, ModelError, UnsupportedModel
from coeld.ids import ModelHash
from coeld.planning.quants import (
    BITS,
    EXPERT,
    FLOATS,
    OUTSIDE,
    FileMatrix,
    Types,
    block_of,
    is_known,
    main_type,
    matrix_types,
)
from coeld.planning.toml_file import shipped
from coeld.settings.toml_text import Line, parse_toml, read_toml
from coeld.sizing.facts import ModelDemand, TableDemand
from coeld.sizing.kv_bits import family_kv_bits
from coeld.store.caches import layer_cache, mixer_shards, state_bytes
from coeld.store.fields import Matrices
from coeld.store.ngram_table import layer_table_demand, stored_bytes
from coeld.store.qwen4 import GATES, Ngrams, Streams
from coeld.store.shape import (
    BLOCKS,
    REQUANTIZED_BITS,
    SHARDED,
    SHARED,
    STORED_BITS,
    Attention,
    MatrixFormat,
    Mixer,
    Rope,
    Shape,
    activation_bytes,
    head_form,
    matrix_bytes,
    mixer_matrices,
    mixer_weights,
    trunk_format,
    trunk_matrices,
)
from coeld.store.slices import divide
from coeld.store.store import Store
from coeld.store.tail import is_valid_tail, tail_demand
from coeld.store.tensors import NGRAM_NORMS
from coeld.store.tile_formats import RUN, TILE_FORMATS, TileFormat

if TYPE_CHECKING:
    from collections.abc import Mapping

Width = Annotated[int, Meta(ge=16, le=1 << 20)]
Count = Annotated[int, Meta(ge=1, le=4096)]
WIDTHS: Final = (8, 4)
"""These widths are tried in this order by default. Fewer bits cost quality, so they must be asked
for."""
HUB: Final = "hf:"
SIZES: Final = (
    *("layers", "hidden", "heads", "kv_heads", "head_dim", "vocab"),
    *("experts", "top_k", "expert_width", "shared_width", "dense_layers", "dense_width"),
    *("streams", "ngrams", "post_norms", "layer_embedding", "tail_widening"),
)
"""A shape here has these fields in common with that of a stored model."""
TABLES: Final = "table", "layer_table"
"""These matrices stay on disk, in the blocks of their file."""
DRAFTING_FAMILIES: Final = "qwen3_next", "qwen3_5", "qwen4"
"""The checkpoints of families whose names begin like this have a draft head."""
METADATA_BYTES_PER_TOKEN: Final = 40
"""The header of a GGUF file has about this many bytes for each token of the vocabulary."""


class Published(Struct, frozen=True, forbid_unknown_fields=True):
    """Holds a speed that others measured with this model."""

    what: Line
    tokens_per_s: Annotated[float, Meta(ge=0.001, le=1e6)]
    source: Line


class Layers(Struct, frozen=True, forbid_unknown_fields=True):
    """Counts the layers with one kind of mixer."""

    count: Count
    mixer: Mixer


class _Storage(NamedTuple):
    """Describes how an import stores a model. Sizes are bytes per weight."""

    sizes: "Mapping[tuple[int, str], float]"
    """Has each of `ShapeFile.matrices`, by its layer and name."""
    requantized: "Mapping[int, float]"
    """The experts of these layers can be requantized at load, and then have this size."""
    down_block: int
    mixer_block: int
    """Down matrices and output projections can be split only between blocks of so many columns."""
    activation_block: int
    """This is 0 if activations are float32."""
    exact_router: bool
    """The router is not smoothed, so it keeps the bfloat16 values that most checkpoints have."""

    def bytes(self, layer: int, matrices: Matrices) -> int:
        return int(sum(n * k * self.sizes[layer, name] for name, n, k in matrices))


class ShapeFile(Struct, frozen=True, dict=True, forbid_unknown_fields=True):
    """Holds a model's dimensions. A dense model has one expert, all of it used."""

    name: Line
    layers: Annotated[int, Meta(ge=1, le=1024)]
    hidden: Width
    heads: Count
    kv_heads: Count
    head_dim: Annotated[int, Meta(ge=8, le=4096)]
    expert_width: Width
    vocab: Annotated[int, Meta(ge=1, le=1 << 24)]
    experts: Count = 1
    top_k: Count = 1
    shared_width: Annotated[int, Meta(ge=0, le=1 << 20)] = 0
    tied: bool = False
    heads_normed_together: bool = False
    """There is one norm over all queries, and one over all keys. Ranks cannot share such
    attention."""
    post_norms: bool = False
    """Sums are normed before they join the residual stream, as in Gemma 4."""
    mixers: tuple[Layers, ...] = ()
    """These cover all layers, if their mixers differ. Each kind is taken to be spread evenly, and
    those that share a KV cache to come last."""
    dense_layers: Annotated[int, Meta(ge=0, le=1024)] = 0
    """This many layers at the start have a block of `dense_width` neurons in place of experts."""
    dense_width: Annotated[int, Meta(ge=0, le=1 << 20)] = 0
    streams: Streams | None = None
    ngrams: Ngrams | None = None
    ngram_rows: Annotated[int, Meta(ge=0, le=1 << 40)] = 0
    """The n-gram table has this many rows for each of its heads."""
    layer_embedding: Annotated[int, Meta(ge=0, le=512)] = 0
    tail_widening: Count = 1
    """coeld.store.shape explains these two."""
    context_max: Annotated[int, Meta(ge=1, le=1 << 40)] = 1 << 20
    """The model was trained for this many tokens."""
    published: Annotated[tuple[Published, ...], Meta(max_length=16)] = ()
    source: Line = ""
    family: Line = ""
    """This is its `model_type`, which decides the precision of the KV cache."""

    def demand(self, bits: int, trunk_bits: int = 8, slices: int | None = None) -> ModelDemand:
        """Return what the planner needs to know, with experts stored in `bits` per weight."""
        block = self._block
        trunk = _bytes_per_weight(trunk_bits, block)
        head = _bytes_per_weight(*head_form(self.hidden, trunk_bits))
        own = dict.fromkeys(EXPERT, _bytes_per_weight(bits, block))
        own |= {"head": head, "embedding": head}
        own |= dict.fromkeys(TABLES, 4 if bits == 32 else BITS["Q8_0" if bits == 8 else "Q4_0"] / 8)
        layers = range(self.dense_layers, self.layers) if bits == STORED_BITS else ()
        activation_block = RUN if trunk_format(trunk_bits) else block
        storage = _Storage(
            sizes={(m.layer, m.name): own.get(m.name, trunk) for m in self.matrices},
            requantized=dict.fromkeys(layers, _bytes_per_weight(REQUANTIZED_BITS, block)),
            down_block=block,
            mixer_block=block,
            activation_block=0 if trunk_bits == 32 else activation_block,
            exact_router=False,
        )
        return self._demand(storage, slices)

    def quantized_demand(
        self, quant: str, slices: int | None = None, file_bytes: int = 0
    ) -> ModelDemand:
        """Return the demand of the GGUF file that `file_types` describes. Raises
        UnsupportedModel."""
        if quant in FLOATS:
            return self.demand(STORED_BITS, slices=slices)
        types = self.file_types(quant, file_bytes)
        formats = {key: TILE_FORMATS[kind] for key, kind in types.items()}
        sizes = {key: _tiled_bytes(fmt) for key, fmt in formats.items()}
        sizes |= {key: BITS[kind] / 8 for key, kind in types.items() if key[1] in TABLES}
        routed = range(self.dense_layers, self.layers)
        wide = (at for at in routed if all(formats[at, n].bits == STORED_BITS for n in EXPERT))
        storage = _Storage(
            sizes=sizes,
            requantized=dict.fromkeys(wide, _tiled_bytes(TILE_FORMATS[f"Q{REQUANTIZED_BITS}_0"])),
            down_block=max(formats[layer, "down"].block for layer in routed),
            mixer_block=max(formats[layer, "o"].block for layer in range(self.layers)),
            activation_block=RUN,
            exact_router=True,
        )
        return self._demand(storage, slices)

    def file_types(self, quant: str, file_bytes: int = 0) -> Types:
        """Return the type of each of `matrices` in a GGUF file such as Q4_K_M. `file_bytes` is
        the published file's size without a draft head, or 0. Raises UnsupportedModel."""
        if not is_known(quant):
            raise UnsupportedModel(
                f"{quant} cannot be planned: `coeld plan --list` shows the types."
            )
        block = block_of(main_type(quant))
        if self.hidden % block or self._block < RUN:
            raise UnsupportedModel(
                f"the widths of {self.name} are not all multiples of {block}, the block of "
                f"{quant}. Take another type, or --bits."
            )
        others = METADATA_BYTES_PER_TOKEN * self.vocab + self._float_bytes(router_bytes=4)
        size = file_bytes and file_bytes - others
        return matrix_types(quant, self.matrices, self.experts > 1, size)

    @cached_property
    def matrices(self) -> list[FileMatrix]:
        """List the matrices that a file quantizes. A tied embedding is the head."""
        h, shape = self.hidden, self.stored
        ends = [("head", self.vocab, h), *self._output_gates]
        ends += [] if self.tied else [("embedding", self.vocab, h)]
        if self.ngrams:
            ends.append(("table", self.ngrams.heads * self.ngram_rows, self.ngrams.head_dim))
        elif self.layer_embedding:
            ends.append(("layer_table", self.layers * self.vocab, self.layer_embedding))
        found = [FileMatrix(OUTSIDE, *matrix) for matrix in ends]
        for layer, trunk in enumerate(self._trunks):
            width = shape.of_layer(layer).expert_width
            neurons = self.experts * width
            experts = ("gate", neurons, h), ("up", neurons, h), ("down", self.experts * h, width)
            routed = experts if layer >= self.dense_layers else ()
            found += (FileMatrix(layer, *matrix) for matrix in (*trunk, *routed))
        return found

    def _demand(self, storage: _Storage, asked: int | None) -> ModelDemand:
        h, mixers, shape = self.hidden, self._mixers, self.stored
        cut = divide(self, storage.down_block, asked)
        slices, stripes = cut.slices, cut.stripes
        weights = 3 * h * cut.width * stripes
        lots, block = self.experts * slices, storage.activation_block
        dense = self._trunk_bytes(storage, SHARED)[: self.dense_layers]
        stored, requantized = ([ceil(size / lots) for size in dense] for _ in range(2))
        for layer in range(self.dense_layers, self.layers):
            own = weights * (self.tail_widening if layer >= shape.tail_start else 1)
            stored.append(int(own * sum(storage.sizes[layer, name] for name in EXPERT) / 3))
            requantized.append(int(own * storage.requantized.get(layer, 0)) or stored[-1])
        lot_bytes = ceil(sum(stored) / self.layers)
        by_layer = tuple(tuple((size,) * lots for size in each) for each in (stored, requantized))
        sharded = self._trunk_bytes(storage, SHARDED)
        mean = ceil((sum(sharded) - sum(dense)) / self.layers)
        floats = self._float_bytes(2 if stripes > 1 and storage.exact_router else 4)
        whole = self.heads_normed_together
        shards = (1 if whole else mixer_shards(mixer, storage.mixer_block) for mixer in mixers)
        caches = tuple(map(layer_cache, mixers, shards, repeat(2 if block else 4)))
        embedding = () if self.tied else (("embedding", self.vocab, h),)
        layer_bytes = lots * lot_bytes + mean + 2 * h * h
        demand = ModelDemand(
            model=ModelHash("0" * 64),
            name=self.name,
            layers=self.layers,
            experts=lots,
            lot_bytes=lot_bytes,
            trunk_bytes=floats + sum(self._trunk_bytes(storage, ("",))) - sum(sharded),
            top_k=self.top_k * slices,
            hidden=h,
            embedding_bytes=storage.bytes(OUTSIDE, embedding),
            head_bytes=storage.bytes(OUTSIDE, (("head", self.vocab, h), *self._output_gates)),
            kv_bytes_per_token=sum(cache.token_bytes for cache in caches),
            requantized_lot_bytes=max(requantized) if max(requantized) < lot_bytes else 0,
            attention_bytes=mean if self.mixers else max(sharded),
            attention_weights=mixer_weights(mixers, h, self.shared_width, self.dense_layers),
            expert_weights=weights,
            shards=max(cache.shards for cache in caches),
            caches=caches,
            kv_bits=family_kv_bits(self.family) if block else 16,
            vocab=self.vocab,
            context_max=self.context_max,
            slices=slices if self.experts > 1 else 1,
            stripes=stripes,
            post_norms=self.post_norms,
            tail=tail_demand(shape, sharded),
            state_bytes=sum(map(state_bytes, mixers)),
            draft_head_bytes=layer_bytes if self.family.startswith(DRAFTING_FAMILIES) else 0,
            expert_sizes=by_layer if len(set(stored)) > 1 else (),
        )
        return self._with_table(self._with_streams(demand, storage), storage).carrying()

    def _trunk_bytes(self, storage: _Storage, prefixes: tuple[str, ...]) -> list[int]:
        """Return the size of each layer's matrices whose tensors' names begin like this."""
        return [
            storage.bytes(layer, tuple(m for m in trunk if f"{m[0]}.".startswith(prefixes)))
            for layer, trunk in enumerate(self._trunks)
        ]

    def _float_bytes(self, router_bytes: int) -> int:
        """Return the size of the layers' routers, main norms, convolutions and injections."""
        h, count = self.hidden, self.streams.count if self.streams else 1
        routers = h * self.experts * (self.layers - self.dense_layers) if self.experts > 1 else 0
        floats = 2 * count * h * self.layers * (1 + count if self.streams else 1)
        floats += sum(m.taps * m.channels for m in self._mixers if not isinstance(m, Attention))
        floats += (len(NGRAM_NORMS) + self.ngrams.taps) * count * h if self.ngrams else 0
        return router_bytes * routers + 4 * floats

    def _with_streams(self, demand: ModelDemand, storage: _Storage) -> ModelDemand:
        """Add the gates of several residual streams, and the head's wider norm."""
        if (streams := self.streams) is None:
            return demand
        h, count = self.hidden, streams.count
        return replace(
            demand,
            streams=count,
            gate_bytes=sum(self._trunk_bytes(storage, GATES)) // self.layers + 8 * count**2 * h,
            gate_weights=streams.layer_weights(h),
            head_bytes=demand.head_bytes + 4 * count * h,
        )

    def _with_table(self, demand: ModelDemand, storage: _Storage) -> ModelDemand:
        if self.layer_embedding:
            row_bytes = ceil(self.layer_embedding * storage.sizes[OUTSIDE, "layer_table"])
            return replace(demand, table=layer_table_demand(self.vocab, self.layers, row_bytes))
        if (ngrams := self.ngrams) is None:
            return demand
        row_bytes = ceil(ngrams.head_dim * storage.sizes[OUTSIDE, "table"])
        size = stored_bytes(ngrams.heads * self.ngram_rows, row_bytes)
        cached = activation_bytes(ngrams.width, storage.activation_block) + 4 * demand.streams
        return replace(demand, table=TableDemand(ngrams.layer, size, ngrams.heads, cached))

    @cached_property
    def stored(self) -> Shape:
        """Return its sizes as those of a stored model, with whole experts."""
        sizes = {name: getattr(self, name) for name in (*SIZES, "family", "context_max")}
        return Shape(
            norm_epsilon=1, rope=Rope(()), attention_scale=1, mixers=(*self._mixers,), **sizes
        )

    @cached_property
    def _trunks(self) -> list[Matrices]:
        """List each layer's matrices without the experts, as the store names them."""
        shape = self.stored
        return [trunk_matrices(shape, True, layer) for layer in range(self.layers)]

    @property
    def _output_gates(self) -> Matrices:
        return self.streams.matrices(self.hidden, "output") if self.streams else ()

    @cached_property
    def _mixers(self) -> list[Mixer]:
        plain = Layers(self.layers, Attention(self.heads, self.kv_heads, self.head_dim, 0))
        kinds = self.mixers or [plain]
        places = [((n + 1) / each.count, each.mixer) for each in kinds for n in range(each.count)]
        spread = [mixer for _place, mixer in sorted(places, key=lambda pair: pair[0])]
        return sorted(spread, key=lambda mixer: isinstance(mixer, Attention) and mixer.shares_kv)

    @property
    def _widths(self) -> tuple[int, ...]:
        outputs = (mixer_matrices(mixer, self.hidden)[-1][2] for mixer in self._mixers)
        blocks = self.expert_width, self.shared_width, self.dense_width, self.layer_embedding
        gates = self.streams.rank if self.streams else 0, self.ngrams.width if self.ngrams else 0
        return self.hidden, *outputs, *blocks, *gates

    @cached_property
    def _block(self) -> int:
        sizes = self._widths
        return next((b for b in sorted(BLOCKS, reverse=True) if not any(s % b for s in sizes)), 32)


def _bytes_per_weight(bits: int, block: int) -> float:
    return matrix_bytes(256, 256, MatrixFormat(bits, block)) / 256**2


def _tiled_bytes(fmt: TileFormat) -> float:
    return prod(fmt.shape(256, 256)) / 256**2


def parse_shape(text: str, source: str) -> ShapeFile:
    """Parse and check a shape file. Raises ConfigError."""
    return parse_toml(text, ShapeFile, source, _check)


def _check(shape: ShapeFile) -> None:
    if shape.top_k > shape.experts:
        raise ConfigError(f"top_k = {shape.top_k}: must be at most experts = {shape.experts}.")
    if shape.mixers and sum(each.count for each in shape.mixers) != shape.layers:
        raise ConfigError(f"layers = {shape.layers}: must be the sum of the counts of [[mixers]].")
    if shape.ngrams and (shape.ngrams.layer >= shape.layers or not shape.ngram_rows):
        raise ConfigError("[ngrams]: its layer must be less than layers, and ngram_rows be set.")
    if not is_valid_tail(shape.stored):
        raise ConfigError("shares_kv: needs post_norms, and an equal mixer that does not share.")
    if shape.dense_layers >= shape.layers:
        raise ConfigError(f"dense_layers = {shape.dense_layers}: must be less than layers.")


def from_config(config: "Mapping[str, Any]", source: str) -> ShapeFile:
    """Read the shape from a config.json of Hugging Face. Raises BadModelFile, UnsupportedModel."""
    from coeld.importing.families import check_family  # numpy
    from coeld.importing.families.drawing import read_shape
    from coeld.importing.families.settings import Settings

    family = check_family("huggingface", config, source)
    config = {"max_position_embeddings": 1 << 20, **config}  # a plan can do without it
    # Of the checkpoint only the configuration is there: enough for a family to read it.
    known = SimpleNamespace(kind="huggingface", config=config, source=source, tensors={})
    settings = Settings(known, family.architecture)  # type: ignore[arg-type]
    traits = family.read(settings)
    settings.count("vocab_size", "")
    read = read_shape(settings, family, traits)
    mixers = map(read.mixer, range(read.layers)) if read.mixers or any(read.windows) else ()
    sizes = (structs.replace(m, rope=None) if isinstance(m, Attention) else m for m in mixers)
    return ShapeFile(
        name=source.removeprefix(HUB).split("@")[0].split("/")[-1],
        tied=settings.flag("tie_word_embeddings", "", default=True),
        context_max=read.context_max,
        family=read.family,
        ngram_rows=settings.count("ngram_vocab_size_base", "", 20_000_000, range(1, 1 << 40))
        if read.ngrams
        else 0,
        heads_normed_together=read.qk_norm == "all",
        mixers=tuple(Layers(count, mixer) for mixer, count in Counter(sizes).items()),
        **{name: getattr(read, name) for name in SIZES},
    )


def find_demand(model: str, store: Store) -> "ModelDemand | ShapeFile":
    """Resolve `--model`: an installed model, a shipped shape, a file, a folder, or hf:ORG/NAME.

    Raises ConfigError or ModelError. Weights are never read or fetched.
    """
    if model.startswith(HUB):
        from coeld.importing.sources.hub import fetch_config

        return from_config(*fetch_config(model))
    if model in store.names():
        return store.manifest(model).demand()
    known = shipped("shapes")
    by_name = {name.lower(): name for name in known}
    if name := by_name.get(model.lower()):
        return parse_shape(known[name], f"the shipped shape {name}")
    path = Path(model)
    if path.is_dir() or path.name == "config.json":
        from coeld.importing.formats.folder import read_config

        folder = path if path.is_dir() else path.parent
        return from_config(read_config(folder, str(folder)), str(folder.resolve()))
    if path.suffix.lower() == ".toml":
        return parse_shape(read_toml(path), str(path))
    raise ModelError(
        f"{model!r} is no installed model and no known shape ({', '.join(known)}). Name one of "
        "these, a shape.toml, a folder with a config.json, or hf:ORG/NAME."
    )
