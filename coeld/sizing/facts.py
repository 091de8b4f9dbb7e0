"""Describes what a device offers, what a model needs, and how a node is configured.

All are frozen values, with their units in their names.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain, groupby
from typing import Annotated, Final, NamedTuple, Protocol

from msgspec import Meta

from coeld.ids import Lot, ModelHash
from coeld.sizing.kv_bits import bytes_in
from coeld.sizing.lot_sets import LotSet, members
from coeld.sizing.readings import NO_READINGS, Readings

CHUNK_TOKENS: Final = 128
"""A batch has this many tokens of a prompt in a pipeline, and otherwise at least as many."""
SMALL_CHUNKS: Final = 64, 32, 16
"""A pipeline may divide a short prompt into these chunks instead."""
EXPERT_ROWS: Final = 16
"""A single stage's chunk gives each expert at least so many tokens: with fewer, reading its weights
takes longer than multiplying them."""
BATCH_TOKENS_MAX: Final = 512
SUM_BITS: Final = {False: 13, True: 19}
"""One value of an exact all-reduce takes about this many bits on the wire, by `post_norms`: sums
that are normed afterwards have finer steps."""
SCORE_PERCENT: Final = {16: 270, 8: 92}
"""By the KV cache's bits, 100 multiply-adds in attention cost as much as this many with weights.
These are estimates for a Cortex-A76 (benchmarks/README.md)."""
DRAFT_VOCABULARY_MIN: Final = 98_304
"""A draft head reads at least this many rows of the LM head (coeld.engine.core.drafter). In
Qwen3.6's vocabulary they cover 99.9 % of English; many other languages need twice as many."""
STATES_PER_REQUEST: Final = 2
"""Recurrent layers keep the live state and its latest checkpoint."""
ENGINE_BYTES: Final = 60_000_000
"""Python, its libraries and the graphs take this much."""
WORKER_BYTES: Final = 40_000_000
"""A worker process takes this much besides its encoder. Every device runs one at times."""
TOKENIZER_BYTES: Final = 900
TOKENIZER_PEAK_BYTES: Final = 2200
"""The tokenizer takes these for each token of the vocabulary, with grammar masks (measured with
Gemma 4's)."""


class Widths(Protocol):
    """A model's shape and its demand both have these."""

    @property
    def hidden(self) -> int: ...

    @property
    def residual_width(self) -> int: ...


def buffer_bytes(model: Widths) -> int:
    """Return what an engine needs beside weights and KV cache: activations and all-reduce buffers
    of the largest batch (80 bytes a value, and 24 for each of further residual streams),
    tokenizing, and growth between two readings of memory."""
    further = model.residual_width - model.hidden
    return 64_000_000 + BATCH_TOKENS_MAX * (80 * model.hidden + 24 * further)


Speed = Annotated[int, Meta(ge=1, lt=1 << 40)]


class GpuOffer(NamedTuple):
    """Describes a GPU that is in use. Its speeds are in the units of `Resources`."""

    memory_bytes: Annotated[int, Meta(ge=0, lt=1 << 53)]
    """It has this much of its own for copies of weights; 0 means that it shares the CPU's."""
    mb_per_s: Speed
    row_mb_per_s: Speed
    """Both speeds apply to weights that it keeps."""
    streamed_row_mb_per_s: Speed
    """This speed applies to weights that are uploaded for each batch."""

    def slowed(self, pace: float) -> "GpuOffer":
        return GpuOffer(self.memory_bytes, *(max(1, round(each * pace)) for each in self[1:]))


class Pace(NamedTuple):
    """States which part of its calibrated speed a device delivers now."""

    percent: Annotated[int, Meta(ge=1, le=100)] = 100
    busy: bool = False
    """The cause is that other programs use its CPUs."""
    lasting: bool = False
    """It has been slow for long enough to count in placement."""

    def of(self, speed: int) -> int:
        return -(-speed * self.percent // 100)


FULL_PACE: Final = Pace()


@dataclass(frozen=True, slots=True)
class Resources:
    """Holds one measurement of this device."""

    memory_budget_bytes: int
    """The engine may hold this much in weights. It is configured, or follows from what is
    available."""
    memory_available_bytes: int
    cpu_load_percent: int
    """This is the load of all cores, 0..100, smoothed by the sampler."""
    kernel_mb_per_s: int
    """This device's own int8 kernels read weights at this speed in decode."""
    row_mb_per_s: int = 0
    """This counts bytes of 8-bit weights × rows per microsecond, with many rows; 0 means
    unknown."""
    cut_us: int = 0
    """Serving a call from another device takes this much processor time; 0 means unknown."""
    sparing: bool = False
    """It runs on a battery that is low."""
    gpu_name: str = field(default="", kw_only=True)
    gpu_memory_bytes: int = field(default=0, kw_only=True)
    gpu: GpuOffer | None = field(default=None, kw_only=True)
    spare_bytes: int = field(default=0, kw_only=True)
    """The engine could have this much memory beside its budget."""
    cache_bytes: int = field(default=0, kw_only=True)
    """The KV cache of one request may take this much; 0 means unknown."""
    hardware: str = field(default="", kw_only=True)
    """See `Kernels.hardware`. It is empty while the speeds are unknown."""
    celsius: int = 0
    """This is the highest temperature that is measured; 0 means unknown."""
    disk_mb_per_s: int = 0
    """Weights are read from its disk at this speed; 0 means unknown."""
    offload_bytes: int = 0
    """Its store may hold this much if experts may be offloaded to it. Otherwise this is 0."""
    disk_free_bytes: int = 0
    pace: Pace = FULL_PACE
    readings: Readings = NO_READINGS
    """A further measured number belongs in here."""


class CoreShare(NamedTuple):
    """Describes a device's share of the cores of the machine that it runs on."""

    machine: int
    """All devices on one machine have the same number, until it reboots; 0 means unknown."""
    percent: int
    """The device uses this part of all the machine's cores."""


UNSHARED: Final = CoreShare(0, 0)


class IndexCache(NamedTuple):
    """Describes the indexer of sparse attention (coeld.store.qwen4), of which each shard has a
    copy."""

    budget: int
    block: int
    heads: int
    head_dim: int
    token_bytes: int
    """The index keys take this part of the layer's `token_bytes`."""


class LayerCache(NamedTuple):
    """Describes what a request keeps in one layer, in all its shards."""

    shards: int
    token_bytes: int
    window: int
    state_bytes: int
    head_dim: int
    heads: int = 0
    indexer: IndexCache | None = None
    carriers: int = 1
    """This many lots carry each shard (coeld.sizing.shares)."""
    shared_bytes: int = 0
    """A layer of the tail keeps nothing, and reads this much of a token in its source's cache."""
    matrix_width: int = 0
    """An attention layer's matrices have this many weights for each value of the hidden state."""

    def attended(self, context_tokens: int, kv_bits: int = 16) -> tuple[int, int]:
        """Return the bytes that one token reads, and its multiply-adds."""
        size = self.token_bytes or self.shared_bytes
        seen = min(context_tokens, self.window or context_tokens)
        index_bytes = index_work = 0
        if index := self.indexer:
            size, seen = size - index.token_bytes, min(seen, index.budget)
            scored = context_tokens // index.block if seen < context_tokens else 0
            index_bytes = scored * bytes_in(kv_bits, index.token_bytes, index.head_dim)
            index_work = scored * self.shards * index.heads * index.head_dim
        size = bytes_in(kv_bits, size, self.head_dim)
        return size * seen + index_bytes, 2 * self.heads * self.head_dim * seen + index_work


class TableDemand(NamedTuple):
    """Describes a table of n-grams or of per-layer embeddings, which stays on disk."""

    layer: int
    disk_bytes: int
    reads: int
    """A token reads this many pages."""
    token_bytes: int
    """Every rank of that layer keeps this much of a token's rows in its KV cache."""


class Tail(NamedTuple):
    """Describes the last layers, which a prompt skips (coeld.store.tail)."""

    start: int
    last_border: int
    """No stage begins after this layer."""
    attention_bytes: int
    attention_weights: int
    widening: int
    """Its experts have this multiple of `ModelDemand.expert_weights`."""


@dataclass(frozen=True)
class ModelDemand:
    """Describes what a model needs, from its manifest. The auction knows nothing else of a
    model."""

    model: ModelHash
    name: str
    layers: int
    experts: int
    """This counts the lots per layer: each (layer, expert) below these two bounds is a lot."""
    lot_bytes: int
    """One lot takes this much: its expert (the mean, if they differ), and `carried_bytes`."""
    trunk_bytes: int
    """Every device holds these besides its lots, and reads them for a token: norms, routers,
    indexers and gates."""
    top_k: int = 0
    """One token uses this many lots of a layer; 0 means all of them, as in a dense model."""
    hidden: int = 0
    """A row of activations has this many values."""
    embedding_bytes: int = 0
    """A token reads only one row of the embedding."""
    head_bytes: int = 0
    """The head is read once per answer token, after the last layer."""
    kv_bytes_per_token: int = 0
    """One token of context takes this much KV cache in all layers, unless that has 8 bits."""
    version: int = 1
    """An import sets this one above the version that it replaces; see coeld.wire.records."""
    requantized_lot_bytes: int = 0
    """A requantized lot takes this much; 0 means that no lot can be requantized. If lots differ,
    this is the mean in the largest layer."""
    requantize_order: tuple[int, ...] = ()
    """Layers lose bits in this order, or in their own if it is empty."""
    attention_bytes: int = 0
    """This covers one layer, with its shared expert if it has one: both are shared out alike."""
    attention_weights: int = 0
    expert_weights: int = 0
    """These count the weights in `attention_bytes` and in a lot's expert; 0 means one in each
    byte."""
    expert_format: str = field(default="", compare=False)
    """This is the most common tiled format of the experts' matrices, if they have one."""
    shards: int = 1
    """A layer's attention has this many shards (coeld.sizing.shares)."""
    slices: int = 1
    """This many lots form one routed expert, and are chosen together (coeld.store.shape)."""
    stripes: int = 1
    """A lot consists of parts of this many different experts (coeld.store.slices)."""
    state_bytes: int = 0
    """One sequence keeps this much in all recurrent layers."""
    streams: int = 1
    """The hidden state between layers consists of this many rows of `hidden` values."""
    gate_bytes: int = 0
    gate_weights: int = 0
    """These cover one layer's gates of the streams, which are part of `trunk_bytes`. In prefill the
    ranks of a group compute them for different tokens."""
    table: TableDemand | None = None
    tail: Tail | None = None
    dense_layers: int = 0
    """So many leading layers have no routed experts. Their lots are parts of one block."""
    post_norms: bool = False
    """Sums are normed before they join the residual stream, as in Gemma 4."""
    draft_head_bytes: int = field(default=0, compare=False)
    """This is the size of this device's copy. Others may have none, so only local decisions may use
    it."""
    caches: tuple[LayerCache, ...] = field(default=(), hash=False, repr=False)
    kv_bits: int = 16
    """The KV cache has this precision unless a device sets another (coeld.sizing.kv_bits)."""
    vocab: int = 0
    context_max: int = 1 << 20
    expert_sizes: tuple[tuple[tuple[int, ...], ...], ...] = field(
        default=(), hash=False, repr=False
    )
    """With mixed precision, this has each expert's bytes by [requantized][layer][expert]; else it
    is empty."""

    def size(self, lot: Lot, requantized: bool = False) -> int:
        """Return the bytes of this lot."""
        if not self.expert_sizes:
            return self.requantized_lot_bytes if requantized else self.lot_bytes
        return self.expert_sizes[requantized][lot.layer][lot.expert] + self.carried_bytes

    def bytes_of(self, lots: LotSet, requantized: LotSet = 0) -> int:
        """Return the memory for these lots, of which those in `requantized` have fewer bits."""
        stored, smaller = self._lots_by_size
        total = 0
        for by_size, wanted in ((stored, lots & ~requantized), (smaller, lots & requantized)):
            for size, of_that_size in by_size:
                total += size * (of_that_size & wanted).bit_count()
        return total

    @cached_property
    def _lots_by_size(self) -> list[list[tuple[int, LotSet]]]:
        """Group the lots by their bytes: first as stored, then as requantized."""
        if not self.expert_sizes:
            return [[(size, self.all_lots)] for size in self.sizes]
        found = [defaultdict[int, LotSet](int) for _ in self.expert_sizes]
        for sizes, layers in zip(found, self.expert_sizes, strict=True):
            start = 0
            for size, equal in groupby(chain(*layers)):
                count = len([*equal])
                sizes[size + self.carried_bytes] |= (1 << count) - 1 << start
                start += count
        return [[*sizes.items()] for sizes in found]

    @property
    def residual_width(self) -> int:
        return self.streams * self.hidden

    @property
    def all_lots(self) -> LotSet:
        return (1 << self.layers * self.experts) - 1

    def last_layer(self, lots: LotSet) -> LotSet:
        """Return those of the last layer, counted from its first."""
        return lots >> (self.layers - 1) * self.experts

    def draft_share_bytes(self, lots: LotSet) -> int:
        """Return the memory for the draft head on a device that computes these lots: the same part
        as of the last layer, and a projection of 2 H² weights in 8 bits."""
        whole, count = self.draft_head_bytes, self.last_layer(lots).bit_count()
        return count and min(whole, whole * count // self.experts + 2 * self.hidden**2)

    @cached_property
    def slack_bytes(self) -> int:
        """Lots of unequal size may leave this much of a device's room unused: the largest lot."""
        stored, _ = self._lots_by_size
        return max(size for size, _ in stored) if self.expert_sizes else 0

    def usable_bytes(self, room_bytes: int) -> int:
        """Return the part of a room that lots are sure to fill. If these add up to the model, it
        fits."""
        total = self.bytes_of(self.all_lots)
        if room_bytes >= total:
            return total
        return max(0, room_bytes - (self.slack_bytes or room_bytes % max(1, self.lot_bytes)))

    def missing_bytes(self, rooms_bytes: Iterable[int]) -> int:
        """Return what these rooms lack for all lots as they are stored."""
        return max(0, self.bytes_of(self.all_lots) - sum(map(self.usable_bytes, rooms_bytes)))

    def servable_bytes(self, room_bytes: int, disk_bytes: int) -> int:
        """Return the bytes of lots that a device can serve with this much memory beside the trunk,
        if it offloads experts to a store of `disk_bytes`."""
        by_memory = (room_bytes - self.pool_bytes_min) // max(1, self.carried_bytes)
        return max(room_bytes, min(by_memory * self.lot_bytes, self.storable_bytes(disk_bytes)))

    def storable_bytes(self, disk_bytes: int) -> int:
        """Return the bytes of lots whose experts fit a store, beside what every device keeps."""
        shared = self.trunk_bytes + self.layers * self.experts * self.carried_bytes
        return (disk_bytes - shared) // max(1, self.expert_bytes) * self.lot_bytes

    def requantizable_bytes(self, room_bytes: int) -> int:
        """Return the stored bytes of the lots that fit in a room once they are requantized."""
        return room_bytes // (self.requantized_lot_bytes or self.lot_bytes) * self.lot_bytes

    def attended(self, context_tokens: int, layers: range | None = None) -> tuple[int, int]:
        """Return the KV cache's bytes that one token reads in these layers, by default in all, and
        its multiply-adds."""
        caches = self.caches[layers.start : layers.stop] if layers else self.caches
        each = [cache.attended(context_tokens, self.kv_bits) for cache in caches]
        return sum(size for size, _ in each), sum(work for _, work in each)

    @property
    def last_border(self) -> int:
        """Return the last layer at which a stage may begin."""
        return self.tail.last_border if self.tail else self.layers - 1

    @property
    def chunk_tokens(self) -> int:
        """Return the fewest tokens of a prompt in one batch, where one stage has all layers."""
        return max(CHUNK_TOKENS, EXPERT_ROWS * self.experts // self.used)

    @property
    def has_small_chunks(self) -> bool:
        """Return False if the experts get too few tokens even of a pipeline's usual chunk."""
        return self.chunk_tokens <= CHUNK_TOKENS

    def overhead_bytes(self, asked: bool = False) -> int:
        """Return what an engine and its worker take beside weights and KV cache; if it is asked,
        with the tokenizer."""
        tokenizer_bytes = TOKENIZER_BYTES * self.vocab if asked else 0
        return ENGINE_BYTES + WORKER_BYTES + buffer_bytes(self) + tokenizer_bytes

    def carrying(self) -> "ModelDemand":
        """Add `carried_bytes` to lots that are bare experts so far."""
        stored, requantized = (size + self.carried_bytes if size else 0 for size in self.sizes)
        return replace(self, lot_bytes=stored, requantized_lot_bytes=requantized)

    @cached_property
    def carried_bytes(self) -> int:
        """Return each lot's equal part of attention, head and embedding."""
        shared = self.layers * self.attention_bytes + self.head_bytes + self.embedding_bytes
        return -(-shared // (self.layers * self.experts))

    @property
    def expert_bytes(self) -> int:
        return self.lot_bytes - self.carried_bytes

    @property
    def sizes(self) -> tuple[int, int]:
        """Return the bytes of a lot as it is stored, and in fewer bits."""
        return self.lot_bytes, self.requantized_lot_bytes

    @property
    def routed(self) -> int:
        """Count the whole experts of a layer."""
        return self.experts // self.slices

    @property
    def used(self) -> int:
        """Count the lots of a layer that one token uses."""
        return self.top_k or self.experts

    @property
    def pool_bytes_min(self) -> int:
        """A device that offloads experts needs room for those that one token uses in one layer."""
        return self.used * self.expert_bytes

    def lots(self) -> list[Lot]:
        return [*members(self.all_lots, self.experts)]


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """Holds the settings of a node, with unit, range and trade-off.

    coeld.settings.config makes it of the user's file and checks it; the defaults are right
    for a LAN with an embedded broker on each device: they detect a silent device in 4 s and one
    whose broker link broke in 1 s."""

    swarm: str = "coeld"
    """This names the swarm, in 1..64 printable characters. Messages of other swarms are ignored."""
    name: str = ""
    """This names the device for people, in 0..64 printable characters. It is only displayed."""
    coeld_version: str = ""
    """The device runs this build of coeld. It is only displayed."""
    host: str = ""
    """Other devices reach this device's broker and weights at this address."""
    mqtt_port: int | None = None
    """The port is 1..65535, or None when external brokers are used."""
    blob_port: int = 0
    """Others fetch the weights on this device's disk from this port; 0 means nowhere."""
    heartbeat_ms: int = 500
    """50..60000. Shorter finds failures sooner and repairs lost messages sooner; costs about 160
    bytes to each neighbour per beat, whatever the size of the swarm."""
    silence_ms: int = 3000
    """2..100 × heartbeat_ms. A device becomes suspect after this much silence, unless its failure
    was reported sooner. Shorter is quicker and accuses busy devices more often."""
    suspicion_ms: int = 1000
    """1..100 × heartbeat_ms. How long a suspect may refute before it counts as dead and its lots
    go to others, if others confirm; up to 3 times as long if nobody does. Multiplied by up to 8
    while this device itself runs late (Lifeguard)."""
    forget_ms: int = 600_000
    """10 × silence_ms or more. How long the dead and the left are remembered, so that old news of
    them cannot revive them. Longer costs memory only."""
    spans: bool = True
    """Layouts may have several pipeline stages, unless one device with the model turns this off."""

    cores: CoreShare = UNSHARED
    """The device publishes this share of its machine's cores."""
    cpu_mask: int = 0
    """Has bit n % 48 set for each CPU n that the device may use."""
    requests_max: int = 0
    """Its engine runs at most this many requests at once; 0 means no limit."""
    requests_per_stage: bool = False
    """That limit applies to each stage of its route."""

    requantize: bool = False
    """Hold layers in fewer bits than stored where the swarm lacks memory for the model, if every
    device with the model allows it."""

    idle_s: float = 0.0
    """The device stops wanting a model after so long without a request; 0 means never."""
