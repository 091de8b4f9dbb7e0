"""Defines the events that go into a node, and the effects that come out of it.

The agent turns what happens into events. Each carries all that the node needs, without handles or
clocks. Effects are values too, and one place in the agent performs them.
"""

from msgspec import Struct

from coeld.ids import Lot, ModelHash, NodeId
from coeld.sizing.context import SpillFault
from coeld.sizing.facts import ModelDemand, Resources
from coeld.sizing.lot_sets import LotForm
from coeld.wire.deaths import Death
from coeld.wire.demand import Install, Installed
from coeld.wire.health import RelapseCause, RelapseRecord
from coeld.wire.messages import Message
from coeld.wire.pruning import PruningState
from coeld.wire.records import MeasuredLink, NameClaim, TableHolding
from coeld.wire.rollout import RolloutProgress
from coeld.wire.routes import RouteTable


class Event(Struct, frozen=True):
    """Something happened."""


class SlotEvent(Event, frozen=True, kw_only=True):
    """Something happened to the model in one of this device's slots."""

    slot: int = 0


class ModelEvent(Event, frozen=True):
    """Something happened that affects which models are open (coeld.swarm.models.residency)."""


class Tick(Event, frozen=True):
    """`Node.deadline` has passed."""


class MessageReceived(Event, frozen=True):
    """A decoded control message arrived from `sender` over any broker."""

    sender: NodeId
    message: Message


class NeighbourLost(Event, frozen=True):
    """A broker link to `node` broke, or its last will arrived. That only raises a suspicion."""

    node: NodeId


class KeyChanging(Event, frozen=True):
    """The swarm is changing its key, so all devices are about to reconnect."""


class BrokersReached(Event, frozen=True):
    """The last external broker has gone (`any` is False), or the first is back.

    Without one nothing can be received, so silence does not count against any device.
    """

    any: bool


class Moved(Event, frozen=True):
    """This device has other addresses now. `host` is the one for peers that know only one."""

    host: str
    addresses: tuple[tuple[str, int], ...] = ()


class ApiMoved(Event, frozen=True):
    """Clients reach this device's HTTP API at this address now."""

    host: str
    port: int


class NameClaimed(Event, frozen=True):
    """This device's claim to the swarm's mDNS name has changed."""

    claim: NameClaim


class CallFailed(Event, frozen=True):
    """The data path could not reach `node`. That only raises a suspicion."""

    node: NodeId


class ResourcesSampled(Event, frozen=True):
    resources: Resources
    is_importing: bool = False
    """An import, which ends by itself, may be what keeps the processor busy."""


class LinksMeasured(Event, frozen=True):
    """The agent has measured its links to the devices that share a model."""

    links: tuple[MeasuredLink, ...]


class EngineStarted(SlotEvent, frozen=True):
    """The engine runs, has opened the model's trunk (None: no model installed yet), listens."""

    demand: ModelDemand | None
    data_host: str
    data_port: int


class EngineStopped(Event, frozen=True):
    """The engine died: nothing is held in memory any more."""

    cause: RelapseCause | None = None
    """This is None if it was told to stop."""
    work: Death = ()
    """It was computing this."""
    has_crashed: bool = False
    """It has ended by itself. Otherwise it was killed, or its disk has failed."""


class SubmissionFailed(SlotEvent, frozen=True):
    """A request that this device has received has met deaths, and has ended without an answer."""

    trace_id: int
    content_id: int


class KvMemoryReported(Event, frozen=True):
    lacks_kv_memory: bool
    """`DeviceRecord.lacks_kv_memory` explains it."""


class DeviceTested(Event, frozen=True):
    passed: bool | None
    """This is None if the test could not be run."""


class LotsLoaded(SlotEvent, frozen=True):
    lots: tuple[Lot, ...]


class LoadFailed(SlotEvent, frozen=True):
    """These lots are not in memory and will not be; none: the model cannot be opened. `why` is
    for people."""

    lots: tuple[Lot, ...]
    why: str
    is_fetch: bool = False
    """No other device has sent them."""


class NanConfirmed(SlotEvent, frozen=True):
    """Several devices have computed NaN for one request, so the model is the cause."""


class Used(SlotEvent, frozen=True):
    """This device has served so many requests and tokens since the engine's last report."""

    requests: int
    prompt_tokens: int
    tokens: int
    """This counts generated tokens."""


class Answered(SlotEvent, frozen=True):
    """This device has coordinated an answer, which has just ended or was abandoned."""

    prompt_tokens: int
    """This counts only the tokens that were not cached."""
    answer_tokens: int
    took_s: float
    token_us: int = 0
    """Decode took this long per token, if nothing disturbed it. Otherwise this is 0."""
    context_tokens: int = 0
    """That was measured with this mean context."""
    draft_right_percent: int = 0
    draft_gain_percent: int = 0
    """`MeasuredDecode` explains these two."""


class AnswersRunning(SlotEvent, frozen=True):
    """The number of answers that this device coordinates has changed. Queued ones count too."""

    count: int


class StoreChecked(SlotEvent, frozen=True):
    """The store has been searched for the weights of the open model."""

    is_complete: bool


class BackendChosen(SlotEvent, frozen=True):
    memory_factor: float
    """The model's experts take this many times their stored size on this device."""


class MissesMeasured(SlotEvent, frozen=True):
    exponent: float
    """See `Fleet.miss_exponent`."""


class ProtectionReported(SlotEvent, frozen=True):
    lacks_kv_copies: bool
    spill_fault: SpillFault = ""
    offloading: bool = False
    """`ModelRecord` explains these three."""


class TableChecked(SlotEvent, frozen=True):
    """This device's disk has these parts of the n-gram table of the model with this hash."""

    model: ModelHash
    holding: TableHolding


class DraftHeadFound(SlotEvent, frozen=True):
    """The model with this hash has got a draft head of this size since it was opened."""

    model: ModelHash
    size_bytes: int


class PruningReported(SlotEvent, frozen=True):
    """The engine has new pruning schedules, or its search for them has got further."""

    state: PruningState


class ReleaseFound(SlotEvent, frozen=True):
    """A newer version of the open model is coming to this device's disk, or cannot."""

    demand: ModelDemand
    progress: RolloutProgress


class Drained(SlotEvent, frozen=True):
    """No request of this device is under way, and none begins (see Admit)."""


class StorageChecked(Event, frozen=True):
    """This device's disk was checked. The fields are those of its record."""

    read_only: bool = False
    damaged_file: str = ""
    disk_full: bool = False


class WeightsChecked(SlotEvent, frozen=True):
    """All damaged weights were deleted from the disk, and another device can supply them."""


class VersionReplaced(SlotEvent, frozen=True):
    """This version has replaced a manifest that could not be trusted."""

    model: ModelHash


class StoreListed(ModelEvent, frozen=True):
    """This device's store holds these models; `default` is "" if it has no default model, and may
    be an alias with fallbacks."""

    models: tuple[Installed, ...]
    default: str = ""
    configured: bool = True
    """It is true if `model.name` names the default."""


class InstallsChanged(ModelEvent, frozen=True):
    """This device's progress with the models that `model.install` names has changed."""

    installs: tuple[Install, ...]


class RequestQueued(ModelEvent, frozen=True):
    """A request waits for BeginRequest or RefuseRequest. RequestEnded follows in any case."""

    request: int
    name: str
    keep_alive_s: float | None = None


class AliasRequested(ModelEvent, frozen=True):
    """A request has named this alias with fallbacks."""

    name: str
    keep_alive_s: float | None = None


class RequestEnded(ModelEvent, frozen=True):
    request: int
    name: str


class UnloadRequested(ModelEvent, frozen=True):
    """This device wants the model open no longer than its present requests last."""

    name: str
    default_too: bool = False
    """The default model is unloaded too, until the next request for it."""
    everywhere: bool = False
    """The other devices are asked to do the same, also with their defaults."""


class SharedTableChanged(ModelEvent, frozen=True):
    """This device's copy of the shared table has changed."""

    digest: str = ""
    pending_deletions: frozenset[tuple[str, str, str]] = frozenset()
    """Each names a device, and the name and hash of a model that it has yet to delete."""
    fallback_aliases: dict[str, tuple[str, ...]] = {}
    """This maps each alias with fallbacks to its targets, the best first."""


# ---- effects ---------------------------------------------------------------------------


class SlotEffect(Struct, frozen=True, kw_only=True):
    """The effect applies to the model in one of this device's slots."""

    slot: int = 0


class Publish(Struct, frozen=True):
    """Send the message to every device that listens."""

    message: Message


class Send(Struct, frozen=True):
    """Send the message to one device."""

    to: NodeId
    message: Message


class Connect(Struct, frozen=True):
    """Listen to this neighbour's broker (embedded topology). Idempotent."""

    node: NodeId
    host: str
    port: int


class Disconnect(Struct, frozen=True):
    """Stop listening to this device's broker: it is no neighbour. Idempotent."""

    node: NodeId


class LoadLots(SlotEffect, frozen=True):
    """Fetch these lots if necessary, and hold them in that form; answered by LotsLoaded or
    LoadFailed."""

    lots: tuple[Lot, ...]
    form: LotForm = LotForm.RESIDENT


class DropLots(SlotEffect, frozen=True):
    """Free these lots, before any later LoadLots."""

    lots: tuple[Lot, ...]


class LoadProgress(SlotEffect, frozen=True):
    """The swarm is still loading the model and has got further, so requests keep waiting."""


class SwapRoutes(SlotEffect, frozen=True):
    """Hand the data path a new table."""

    table: RouteTable


class Admit(SlotEffect, frozen=True):
    """From now on begin no requests of this device and give `refusal` as the reason, answered by
    Drained as soon as none is under way; with an empty one, begin them again."""

    refusal: str


class EndRequests(SlotEffect, frozen=True):
    """Fail this device's running requests, which took too long, with the reason `why`."""

    why: str


class OpenVersion(SlotEffect, frozen=True):
    """Close the open model with all its lots, then open this one; answered by EngineStarted."""

    name: str
    model: ModelHash


class AssignSlot(SlotEffect, frozen=True):
    """Close the slot's model. Then open this one, fetching it if necessary; "": none."""

    name: str


class BeginTest(SlotEffect, frozen=True):
    """Test this device with the slot's model; answered by DeviceTested or EngineStopped."""


class SaveRelapses(Struct, frozen=True):
    """Remember the count across restarts of the daemon."""

    record: RelapseRecord
    counted_at: float


class BeginRequest(Struct, frozen=True):
    request: int
    slot: int


class RefuseRequest(Struct, frozen=True):
    """The model cannot fit in the swarm; with no bytes missing, it is not installed any more."""

    request: int
    missing_bytes: int


class DeleteModel(Struct, frozen=True):
    """Delete the model from this device's store; StoreListed follows."""

    name: str


class Report(Struct, frozen=True):
    """Write one line to the log."""

    text: str


Admission = BeginRequest | RefuseRequest
Effect = (
    Publish
    | Send
    | Connect
    | Disconnect
    | SlotEffect
    | Admission
    | DeleteModel
    | SaveRelapses
    | Report
)
