"""A layout states which device computes which part of a model, and which stands in for it. Pure.

A layout is immutable. The winning bid of a placement round is one (coeld.swarm.deployment.auction),
and every agent and engine derives its work from it. Blocks with the same layers form a stage: one
block is a pipeline stage, several are a tensor-parallel group. That covers pipelines, one
group, and pipelines of groups.

A layout may also name *replicas*: devices without a block that have room for the whole model, and
answer the requests that they coordinate alone.

The fields are frozen. An older release would encode a layout again without a new field, and so get
another fingerprint. New information belongs in `ModelRecord`.
"""

import hashlib
import zlib
from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from functools import cached_property, lru_cache
from itertools import groupby
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct

from coeld.ids import NodeId
from coeld.sizing.lot_sets import LAYERS_MAX, MODEL_LOTS_MAX, LotSet, layer_set
from coeld.sizing.shares import GROUP_MAX, WORK_MAX
from coeld.wire.demand import Counter
from coeld.wire.records import Node
from coeld.wire.workload import DEFAULT_WORKLOAD, WorkloadSummary

PARTICIPANTS_MAX: Final = 64
BLOCKS_MAX: Final = 2 * PARTICIPANTS_MAX
ENCODED_BYTES_MAX: Final = 1 << 16
"""A layout may take this much before compression."""
EVENT_CHARS_MAX: Final = 200

Layer = Annotated[int, Meta(ge=0, le=LAYERS_MAX)]
LotIndex = Annotated[int, Meta(ge=0, le=MODEL_LOTS_MAX)]


class Block(NamedTuple):
    """Assigns the lots `begin` to `end` of the layers `first` to `stop`, both exclusive at the top.

    Lots are counted expert by expert: expert 0 of each layer, then expert 1, and so on. Any range
    is therefore the same fraction of every layer, to within one lot.
    """

    device: Node
    first: Layer
    stop: Layer
    begin: LotIndex
    end: LotIndex

    @property
    def layers(self) -> range:
        return range(self.first, self.stop)

    @property
    def size(self) -> int:
        return self.end - self.begin


Blocks = Annotated[tuple[Block, ...], Meta(max_length=BLOCKS_MAX)]
StageBlocks = tuple[Block, ...]


class Standing(IntEnum):
    """Records what was known of a device when a layout was planned."""

    READY = 0
    UNMEASURED = 1
    """Its links had not been measured, so it is in no tensor-parallel group."""
    LAST_RESORT = 2
    """It was paused or could not load weights, so it holds only what no other device can."""


class Participant(NamedTuple):
    device: Node
    work: Annotated[int, Meta(ge=1, le=WORK_MAX)]
    """Ranks divide the head and replicated experts by this relative speed."""
    standing: Standing = Standing.READY
    pace_percent: Annotated[int, Meta(ge=1, le=100)] = 100
    """It offered this part of its calibrated speed."""


class Layout(Struct, frozen=True, array_like=True, dict=True):
    experts: LotIndex
    """This counts the lots per layer."""
    participants: Annotated[tuple[Participant, ...], Meta(max_length=PARTICIPANTS_MAX)]
    """The planner saw the offers of these devices, including those that got nothing."""
    primary: Blocks
    """These blocks cover the model once, in order."""
    standby: Annotated[tuple[Blocks, ...], Meta(max_length=BLOCKS_MAX)]
    """These blocks on other devices replace each primary block; there are none if none can."""
    replicas: Annotated[tuple[Node, ...], Meta(max_length=PARTICIPANTS_MAX)] = ()
    """These devices also hold the whole model, and answer their own requests alone."""
    requantized: Annotated[tuple[Layer, ...], Meta(max_length=LAYERS_MAX)] = ()
    """These layers are held in 4 bits although they are stored in 8."""
    offloading: bool = False
    """Some primary blocks exceed their device's memory."""
    generation: Counter = 0
    price_ns: Counter = 0
    bidder: Node | None = None
    event: Annotated[str, Meta(max_length=EVENT_CHARS_MAX)] = ""
    """This describes what opened the round, for the log."""
    context_tokens: tuple[Counter, Counter] = 0, 0
    """The longest request has this many tokens with a KV cache of 16 and of 8 bits; 0 means
    unknown."""
    cache_bytes: Annotated[tuple[tuple[Node, Counter], ...], Meta(max_length=PARTICIPANTS_MAX)] = ()
    """Each holder's standby lots leave this much of its budget to that request."""
    workload: WorkloadSummary = DEFAULT_WORKLOAD
    """The layout was priced for this."""
    awaited: Annotated[tuple[Node, ...], Meta(max_length=PARTICIPANTS_MAX)] = ()
    """These holders of an earlier layout are away. Meanwhile `context_tokens` is kept from that
    one, and a long request displaces experts to the disks."""

    def blocks(self, without: Collection[NodeId] = ()) -> tuple[Block, ...] | None:
        """Return the primary blocks, with those of some devices replaced by their standby blocks,
        or None if that leaves part of the model without a device."""
        found: list[Block] = []
        for block, standby in zip(self.primary, self.standby, strict=True):
            chosen = standby if block.device in without else (block,)
            if not chosen or any(each.device in without for each in chosen):
                return None
            found += chosen
        return tuple(found)

    def standby_lots(self, device: NodeId, of: Collection[NodeId] | None = None) -> LotSet:
        """Return what a device takes over from some others, or from any."""
        pairs = zip(self.primary, self.standby, strict=True)
        blocks = (b for block, some in pairs if of is None or block.device in of for b in some)
        return shares(blocks, self.experts).get(device, 0)

    @cached_property
    def holders(self) -> frozenset[NodeId]:
        """Return the devices with a primary block."""
        return frozenset(block.device for block in self.primary)

    @cached_property
    def devices(self) -> frozenset[NodeId]:
        """Return the devices with a primary or a standby block."""
        return self.holders.union(block.device for blocks in self.standby for block in blocks)

    @cached_property
    def requantized_lots(self) -> LotSet:
        return layer_set(self.requantized, self.experts)

    @cached_property
    def fingerprint(self) -> str:
        return hashlib.sha256(msgspec.msgpack.encode(self)).hexdigest()[:16]

    @cached_property
    def data(self) -> bytes:
        """Encode the layout as it is gossiped."""
        return zlib.compress(msgspec.msgpack.encode(self))

    @property
    def bid_order(self) -> tuple[int, int, int, str]:
        """The larger wins: the later round, then the planner that saw more offers, then the lower
        price. This is a total order, so all devices that receive the same bids agree."""
        return self.generation, len(self.participants), -self.price_ns, self.fingerprint


def alone(device: NodeId, layers: int, experts: int) -> tuple[StageBlocks]:
    """Return the route of a device that computes the whole model."""
    return ((Block(device, 0, layers, 0, layers * experts),),)


def stages(blocks: Iterable[Block]) -> tuple[StageBlocks, ...]:
    return tuple(tuple(stage) for _, stage in groupby(blocks, lambda block: block.layers))


def ranks(stage: StageBlocks) -> list[NodeId]:
    return [*dict.fromkeys(block.device for block in stage)]


def leader(stage: StageBlocks, coordinator: NodeId) -> NodeId:
    """Return the rank that a coordinator calls: itself if it is in the stage, else the largest."""
    return coordinator if coordinator in ranks(stage) else max(stage, key=lambda b: b.size).device


def shares(blocks: Iterable[Block], experts: int) -> dict[NodeId, LotSet]:
    """Return the lots of each device."""
    found: dict[NodeId, LotSet] = {}
    for block in blocks:
        lots = _lots(block.first, block.stop, block.begin, block.end, experts)
        found[block.device] = found.get(block.device, 0) | lots
    return found


@lru_cache(maxsize=256)
def _lots(first: int, stop: int, begin: int, end: int, experts: int) -> LotSet:
    """Convert a block's range, which counts expert by expert, to a set."""

    def experts_before(index: int, layer: int) -> int:
        return (index + stop - 1 - layer) // (stop - first)

    lots = 0
    for layer in range(first, stop):
        in_layer = (1 << experts_before(end, layer)) - (1 << experts_before(begin, layer))
        lots += in_layer << layer * experts
    return lots


def decode_layout(data: bytes, layers: int, experts: int) -> Layout:
    """Decode and check `Layout.data`, for a model of that shape. Raises ValueError."""
    try:
        encoded = zlib.decompressobj().decompress(data, ENCODED_BYTES_MAX)
    except zlib.error as exc:
        raise ValueError(str(exc)) from exc
    layout = msgspec.msgpack.decode(encoded, type=Layout)
    if layout.experts != experts or not covers(layout.primary, range(layers), experts):
        raise ValueError("its blocks do not cover the model")
    for block, standby in zip(layout.primary, layout.standby, strict=True):
        if standby and not _replaces(standby, block, experts):
            raise ValueError("a standby does not replace its block")
    named = {each.device for each in layout.participants}
    if not named.issuperset((*layout.devices, *layout.replicas)):
        raise ValueError("it uses a device that took no part")
    if not {*layout.requantized} <= {*range(layers)} or not layout.event.isprintable():
        raise ValueError("its requantized layers or its event are invalid")
    return layout


def covers(blocks: Sequence[Block], layers: range, experts: int) -> bool:
    """Check that the blocks form consecutive stages that have each lot of the layers once."""
    layer = layers.start
    for stage in stages(blocks):
        lots = len(stage[0].layers) * experts
        if stage[0].first != layer or len(ranks(stage)) > GROUP_MAX or not _tile(stage, 0, lots):
            return False
        layer = stage[0].stop
    return layer == layers.stop


def _replaces(standby: Sequence[Block], block: Block, experts: int) -> bool:
    if block.device in ranks(tuple(standby)):
        return False
    if block.size == len(block.layers) * experts:
        return covers(standby, block.layers, experts)
    same_layers = all(each.layers == block.layers for each in standby)
    return same_layers and _tile(standby, block.begin, block.end)


def _tile(blocks: Sequence[Block], begin: int, end: int) -> bool:
    """Check that the blocks are not empty, and follow each other from `begin` to `end`."""
    borders = [begin, *(block.end for block in blocks)]
    joined = all(b.begin == at < b.end for b, at in zip(blocks, borders, strict=False))
    return joined and borders[-1] == end
