"""The messages between the node (coeld.swarm.node) and the engine. Pure.

The agent passes them on unchanged. It also sends some of these events itself.
"""

from msgspec import Struct

from coeld.ids import Lot, NodeId
from coeld.sizing.context import SpillFault
from coeld.sizing.lot_sets import LotForm
from coeld.wire.health import Finding
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.ipc.failure import Failure
from coeld.wire.pruning import PruningState
from coeld.wire.routes import RouteTable


class _Event(Struct, frozen=True, tag_field="ev"):
    pass


class _SlotEvent(_Event, frozen=True, kw_only=True):
    slot: int = 0


class _SlotEffect(Struct, frozen=True, kw_only=True, tag_field="op"):
    slot: int = 0


# To the node


class SelfTestEnded(_Event, frozen=True, tag="self_test"):
    passed: bool | None
    """This is None if the test could not be run."""


class KvMemoryChanged(_Event, frozen=True, tag="kv_memory"):
    lacks_kv_memory: bool
    """Memory is so short that a KV cache has no room for an ordinary prompt."""


class CallFailed(_Event, frozen=True, tag="call_failed"):
    """The engine could not reach `node`. That only raises a suspicion."""

    node: NodeId


class LinkTimed(_Event, frozen=True, tag="link"):
    """Describes the mean all-reduce with `node`, or the mean call to it, of about two seconds."""

    node: NodeId
    is_all_reduce: bool
    is_prompt: bool
    wait_us: int
    """It has taken this long, apart from computing."""
    carried_bytes: int
    """For an all-reduce, this counts what went to all peers; for a call, both directions."""


class HealthChanged(_Event, frozen=True, tag="health"):
    finding: Finding


class OpenFailed(_SlotEvent, frozen=True, tag="failed"):
    model: str
    failure: Failure


class LotsLoaded(_SlotEvent, frozen=True, tag="loaded"):
    lots: tuple[Lot, ...]


class LoadFailed(_SlotEvent, frozen=True, tag="load_failed"):
    """These lots could not be loaded, or were lost later."""

    lots: tuple[Lot, ...]
    why: str
    is_fetch: bool = False
    """No other device has sent them."""


class MissRateMeasured(_SlotEvent, frozen=True, tag="misses"):
    exponent: float
    """See `Fleet.miss_exponent`."""


class PassesTimed(_SlotEvent, frozen=True, tag="passes"):
    """This device has computed for about a second; see coeld.engine.model.work_speed. The speeds
    are in the units of `Resources`, and are 0 if these passes do not show them."""

    decode_mb_per_s: int = 0
    prefill_mb_per_s: int = 0


class ProtectionChanged(_SlotEvent, frozen=True, tag="protection"):
    lacks_kv_copies: bool
    spill_fault: SpillFault = ""
    offloading: bool = False
    """`ModelRecord` explains these three."""


class PruningChanged(_SlotEvent, frozen=True, tag="pruning"):
    """The engine has new pruning schedules, or its search for them has got further."""

    state: PruningState


class BackendChanged(_SlotEvent, frozen=True, tag="backend"):
    status: BackendStatus


class RequestsCounted(_SlotEvent, frozen=True, tag="use"):
    """This device has served these requests and tokens since the last such event."""

    requests: int
    prompt_tokens: int
    tokens: int
    """This counts generated tokens."""


# To the engine


class SetHealth(Struct, frozen=True, tag_field="op", tag="health"):
    finding: Finding


class SetRoutes(_SlotEffect, frozen=True, tag="routes"):
    table: RouteTable


class KeepWaiting(_SlotEffect, frozen=True, tag="progress"):
    """The swarm has loaded more of the model, so requests go on waiting for it."""


class RunSelfTest(_SlotEffect, frozen=True, tag="self_test"):
    """Test this device with the slot's model; answered by SelfTestEnded or EngineStopped."""


class LoadLots(_SlotEffect, frozen=True, tag="load"):
    """Hold these lots in that form; answered by LotsLoaded or LoadFailed. The agent first fetches
    those that are not on the disk."""

    lots: tuple[Lot, ...]
    form: LotForm = LotForm.RESIDENT


class DropLots(_SlotEffect, frozen=True, tag="drop"):
    """Free these lots, before any later LoadLots."""

    lots: tuple[Lot, ...]


EngineReport = SelfTestEnded | KvMemoryChanged | CallFailed | LinkTimed | HealthChanged
SlotReport = (
    OpenFailed
    | LotsLoaded
    | LoadFailed
    | MissRateMeasured
    | PassesTimed
    | ProtectionChanged
    | PruningChanged
    | BackendChanged
    | RequestsCounted
)
SlotOrder = SetRoutes | KeepWaiting | RunSelfTest | LoadLots | DropLots
