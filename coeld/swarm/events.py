"""Defines the events that go into a node, and the effects that come out of it.

The agent turns what happens into events. Each carries all that the node needs, without handles or
clocks. Effects are values too, and one place in the agent performs them.
coeld.wire.ipc.node has those that come from the engine or go to it.
"""

from msgspec import Struct

from coeld.ids import ModelHash, NodeId
from coeld.sizing.facts import ModelDemand, Resources
from coeld.wire.deaths import Death
from coeld.wire.delivery import LearnedSpeeds
from coeld.wire.demand import Install, Installed
from coeld.wire.health import RelapseCause, RelapseRecord
from coeld.wire.ipc.node import EngineReport, RequestsCounted, SetHealth, SlotOrder, SlotReport
from coeld.wire.messages import Message
from coeld.wire.records import MeasuredLink, NameClaim, TableHolding
from coeld.wire.rollout import RolloutProgress


class _Event(Struct, frozen=True):
    pass


class _SlotEvent(Struct, frozen=True, kw_only=True):
    slot: int = 0


class ModelEvent(_Event, frozen=True):
    """Something happened that affects which models are open (coeld.swarm.models.residency)."""


class Tick(_Event, frozen=True):
    """`Node.deadline` has passed."""


class MessageReceived(_Event, frozen=True):
    """A decoded control message arrived from `sender` over any broker."""

    sender: NodeId
    message: Message


class NeighbourLost(_Event, frozen=True):
    """A broker link to `node` broke, or its last will arrived. That only raises a suspicion."""

    node: NodeId


class KeyChanging(_Event, frozen=True):
    """The swarm is changing its key, so all devices are about to reconnect."""


class BrokersReached(_Event, frozen=True):
    """The last external broker has gone (`any` is False), or the first is back.

    Without one nothing can be received, so silence does not count against any device.
    """

    any: bool


class Moved(_Event, frozen=True):
    """This device has other addresses now. `host` is the one for peers that know only one."""

    host: str
    addresses: tuple[tuple[str, int], ...] = ()


class ApiMoved(_Event, frozen=True):
    """Clients reach this device's HTTP API at this address now."""

    host: str
    port: int


class NameClaimed(_Event, frozen=True):
    """This device's claim to the swarm's mDNS name has changed."""

    claim: NameClaim


class ResourcesSampled(_Event, frozen=True):
    resources: Resources
    is_importing: bool = False
    """An import, which ends by itself, may be what keeps the processor busy."""


class ClockRead(_Event, frozen=True):
    """The agent has read this device's wall clock."""

    unix_s: float


class LinksMeasured(_Event, frozen=True):
    """The agent has measured its links to the devices that share a model."""

    links: tuple[MeasuredLink, ...]


class EngineStarted(_SlotEvent, frozen=True):
    """The engine runs, has opened the model's trunk (None: no model installed yet), listens."""

    demand: ModelDemand | None
    data_host: str
    data_port: int


class EngineStopped(_Event, frozen=True):
    """The engine died: nothing is held in memory any more."""

    cause: RelapseCause | None = None
    """This is None if it was told to stop."""
    work: Death = ()
    """It was computing this."""
    has_crashed: bool = False
    """It has ended by itself. Otherwise it was killed, or its disk has failed."""


class RelapsesRead(_Event, frozen=True):
    """The agent has read what SaveRelapses wrote. From now on, the node keeps a replica of the
    health table, gossips its findings, and has this device tested after a relapse."""

    record: RelapseRecord
    counted_at: float


class SpeedsRead(_Event, frozen=True):
    """The agent has read what SaveSpeeds wrote."""

    speeds: LearnedSpeeds


class SubmissionFailed(_SlotEvent, frozen=True):
    """A request that this device has received has met deaths, and has ended without an answer."""

    trace_id: int
    content_id: int


class NanConfirmed(_SlotEvent, frozen=True):
    """Several devices have computed NaN for one request, so the model is the cause."""


class Answered(_SlotEvent, frozen=True):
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


class AnswersRunning(_SlotEvent, frozen=True):
    """The number of answers that this device coordinates has changed. Queued ones count too."""

    count: int


UsageEvent = Answered | AnswersRunning | RequestsCounted
"""These only feed meters. Each request brings four."""


class StoreChecked(_SlotEvent, frozen=True):
    """The store has been searched for the weights of the open model."""

    is_complete: bool


class TableChecked(_SlotEvent, frozen=True):
    """This device's disk has these parts of the n-gram table of the model with this hash."""

    model: ModelHash
    holding: TableHolding


class DraftHeadFound(_SlotEvent, frozen=True):
    """The model with this hash has got a draft head of this size since it was opened."""

    model: ModelHash
    size_bytes: int


class ReleaseFound(_SlotEvent, frozen=True):
    """A newer version of the open model is coming to this device's disk, or cannot."""

    demand: ModelDemand
    progress: RolloutProgress


class Drained(_SlotEvent, frozen=True):
    """No request of this device is under way, and none begins (see Admit)."""


class StorageChecked(_Event, frozen=True):
    """This device's disk was checked. The fields are those of its record."""

    read_only: bool = False
    damaged_file: str = ""
    disk_full: bool = False


class WeightsChecked(_SlotEvent, frozen=True):
    """All damaged weights were deleted from the disk, and another device can supply them."""


class VersionReplaced(_SlotEvent, frozen=True):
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


SlotEvent = _SlotEvent | SlotReport
"""Something has happened to the model in one of this device's slots."""
Event = _Event | EngineReport | SlotEvent


# ---- effects ---------------------------------------------------------------------------


class _SlotEffect(Struct, frozen=True, kw_only=True):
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


class Admit(_SlotEffect, frozen=True):
    """From now on begin no requests of this device and give `refusal` as the reason, answered by
    Drained as soon as none is under way; with an empty one, begin them again."""

    refusal: str


class EndRequests(_SlotEffect, frozen=True):
    """Fail this device's running requests with the reason `why`."""

    why: str


class OpenVersion(_SlotEffect, frozen=True):
    """Close the open model with all its lots, then open this one; answered by EngineStarted."""

    name: str
    model: ModelHash


class AssignSlot(_SlotEffect, frozen=True):
    """Close the slot's model. Then open this one, fetching it if necessary; "": none."""

    name: str


class SaveRelapses(Struct, frozen=True):
    """Remember the count across restarts of the daemon."""

    record: RelapseRecord
    counted_at: float


class SaveSpeeds(Struct, frozen=True):
    """Remember these across restarts of the daemon."""

    speeds: LearnedSpeeds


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


SlotEffect = _SlotEffect | SlotOrder
"""These apply to the model in one of this device's slots."""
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
    | SaveSpeeds
    | SetHealth
    | Report
)
