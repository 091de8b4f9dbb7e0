"""The `node` section of /status: the devices, the model and its layout. See coeld.wire.status."""

from typing import Literal

from msgspec import Struct, field

from coeld.ids import ModelHash, NodeId
from coeld.sizing.context import SpillFault
from coeld.sizing.facts import CoreShare
from coeld.sizing.readings import NO_READINGS, Readings
from coeld.wire.records import MeasuredLink

MemberState = Literal["alive", "suspect", "dead", "left"]
LotRuns = list[list[int]]
"""Each row is [layer, first expert, count]."""


class GpuOfferStatus(Struct):
    """Names the fields of a `GpuOffer`, which gossip sends as an array."""

    memory_bytes: int
    mb_per_s: int
    row_mb_per_s: int
    streamed_row_mb_per_s: int


class RatesPerMinute(Struct):
    requests: float
    prompt_tokens: float
    tokens: float


class RolloutStatus(Struct):
    """Describes a device's progress from one version of the model to the next."""

    model: str
    open: int
    requests: str
    """This is the name of a `RolloutPhase`, in lower case."""
    next: int | None
    progress: str | None
    """This is the name of a `RolloutProgress`, in lower case."""


class DeliveryStatus(Struct):
    """`Delivery` explains the fields. The percentages are None until they have been measured."""

    decode_percent: int | None
    prefill_percent: int | None
    is_on_trial: bool


class MemberStatus(Struct, kw_only=True):
    """Describes one device. `DeviceRecord` and `ModelRecord` explain the fields that they share."""

    name: str
    data_port: int
    memory_budget_bytes: int
    spare_bytes: int = 0
    cache_bytes: int = 0
    cpu_load_percent: int
    speed_percent: int = 100
    busy: bool = False
    """These two are its `Pace`, which the speeds include."""
    delivered: DeliveryStatus | None = None
    """The speeds include this too."""
    relapses: int = 0
    relapse_cause: str = ""
    untested: bool = False
    keeps_slowing: bool = False
    keeps_dying: bool = False
    """These five are of its `RelapseRecord`."""
    computes_nan: bool = False
    """See `ModelRecord`."""
    lacks_kv_memory: bool = False
    requests_max: int = 0
    celsius: int = 0
    kernel_mb_per_s: int
    row_mb_per_s: int
    cut_us: int
    sparing: bool
    requantize_off: bool = field(name="stays_wide")
    probed: bool
    disk_mb_per_s: int = 0
    disk_free_bytes: int = 0
    offload_bytes: int = 0
    read_only: bool = False
    damaged_file: str = ""
    disk_full: bool = False
    node: NodeId
    coeld_version: str = ""
    gpu_name: str = ""
    gpu_memory_bytes: int = 0
    gpu: GpuOfferStatus | None = None
    status: MemberState
    suspicions: int = 0
    incarnation: int
    host: str
    api_url: str | None = None
    """Its HTTP API is here, if it is present and its port is open to the other members."""
    cores: CoreShare
    links: tuple[MeasuredLink, ...]
    asked_per_min: RatesPerMinute | None
    serving: int
    requantized: int = field(name="narrow")
    """It serves `serving` lots, of which this many are requantized."""
    failing: bool = False
    opening: bool = False
    lacks_kv_copies: bool = False
    """A request that it coordinates has outgrown the copies of its KV cache."""
    spill_fault: SpillFault = ""
    """Its disk does not take the KV copies that find no memory, for this reason."""
    offloading: bool = False
    """It reads experts from disk because they exceed its memory."""
    claimed: int
    engine: bool
    """Its engine is running."""
    versions: RolloutStatus | None
    takeover_s: float | None = None
    """It needs this long to load its standby blocks from disk."""
    requests_per_stage: bool = False
    """`requests_max` applies to each stage of a route, because no limit is configured."""
    unreadable_models: dict[str, int] = {}
    """Its release is too old for the store format of these models, in these versions."""
    readings: Readings = NO_READINGS
    clock_ahead_s: int = 0

    @property
    def is_present(self) -> bool:
        return self.status in ("alive", "suspect")


class OpenModelStatus(Struct, kw_only=True):
    """Describes the open model. `ModelDemand` explains the sizes."""

    name: str
    version: int
    layers: int
    experts: int
    slices: int = 1
    lot_bytes: int
    requantized_lot_bytes: int = field(name="narrow_lot_bytes")
    trunk_bytes: int
    hash: ModelHash
    dense: bool = False


class StageStatus(Struct):
    first: int
    stop: int
    devices: list[NodeId]


class WorkloadStatus(Struct, frozen=True):
    """Names the fields of a `WorkloadSummary`, which gossip sends as an array."""

    prompt_tokens: int
    answer_tokens: int
    users: int


class RoutesStatus(Struct, kw_only=True):
    """Describes the layout in use. The defaults stand for a device without one."""

    epoch: int = 0
    """This is the layout's generation."""
    covered: int = 0
    total: int = 0
    requantized: int = field(default=0, name="narrow")
    """Of the model's `total` lots, `covered` are served and this many are requantized."""
    missing_bytes: int = 0
    miss_exponent: int | float = 0
    decode_time_percent: int | None = None
    """The latest answers took this part of their predicted time per token."""
    fingerprint: str = ""
    summary: str = ""
    next: str = ""
    """This summarizes the layout that is being prepared."""
    group: list[NodeId] = []
    stages: list[StageStatus] = []
    primary: dict[NodeId, LotRuns] = {}
    """This device's requests use these lots. The rest of `owners` are standby copies."""
    answering_alone: list[NodeId] = []
    """If the layout has replicas, each of these devices answers with the whole model."""
    left_out: list[NodeId] = []
    """These holders do not compute, because they would only slow the others down."""
    blocked_by: list[NodeId] = []
    """These devices hang or await a test, and the standbys cannot replace them."""
    tuned_for: WorkloadStatus | None = None
    """The layout was chosen for this workload."""
    workload: WorkloadStatus | None = None
    """This is the swarm's present workload; None means that none has been measured."""
    offload_slowdown: float = 1.0
    """Reading experts from disk is predicted to make a token take this many times as long."""


class ScheduleStatus(Struct):
    kl_budget: float
    experts: tuple[int, ...]
    page_percent: int | None = None
    mixer_percents: tuple[int, ...] = ()
    expert_percents: tuple[int, ...] = ()
    rounding: tuple[int, ...] = ()


class PruningStatus(Struct, frozen=True):
    schedules: tuple[ScheduleStatus, ...] = ()
    search_percent: int | None = None


class NodeStatus(Struct, kw_only=True):
    me: NodeId
    incarnation: int
    members: list[MemberStatus]
    model: OpenModelStatus | None
    routes: RoutesStatus
    troubles: list[str] = []
    lost_weights: str = ""
    table_at_risk: str = ""
    owners: dict[NodeId, LotRuns]
    pruning: PruningStatus = PruningStatus()
    counters: dict[str, int]

    @property
    def this_device(self) -> MemberStatus:
        return next(member for member in self.members if member.node == self.me)


class DraftStatus(Struct):
    """Describes the drafts of the answer that was timed."""

    acceptance: float
    """This part of the drafted tokens was right, of those that followed only right ones."""
    gain: float
    """It decoded this many times as fast as it would have without drafts."""


class TokenTimeStatus(Struct):
    """Compares a lone request's time per token with the node's prediction, as `engine.token`."""

    predicted_us: int | None
    measured_us: int | None
    error_percent: float | None
    """Like the prediction, it leaves drafts out."""
    drafts: DraftStatus | None = None
