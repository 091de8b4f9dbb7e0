"""The document that `/status` serves, as the agent builds it and its readers see it.

Field names are published, so they never change. A new field needs a default: after an upgrade,
commands read the status of a daemon that still runs the older release. Unknown keys are ignored.
"""

from typing import Any, Literal

import msgspec
from msgspec import Struct, field

from coeld.errors import FrameError
from coeld.ids import NodeId
from coeld.wire.ipc.backend import BackendStatus
from coeld.wire.ipc.gpu import GpuStatus
from coeld.wire.ipc.kernels import KernelTable
from coeld.wire.ipc.stats import EngineStats, OffloadStats, PeerCalls
from coeld.wire.status_host import PauseStatus, SensorsStatus, StorageStatus
from coeld.wire.status_network import BusStatus, NetworkStatus, SharedNameStatus
from coeld.wire.status_node import NodeStatus, TokenTimeStatus

State = Literal["ready", "starting", "degraded", "unavailable"]
DeviceState = Literal[
    "active", "answers alone", "standby", "idle", "starting", "loading", "lacks memory", "paused",
    "failing", "silent", "away", "incompatible",
]  # fmt: skip


class Verdict(Struct, frozen=True):
    """Says how the swarm is, why, and what helps."""

    state: State
    summary: str
    advice: str = ""
    command: str = ""
    """The last sentence of the advice says what this does, and ends with a colon."""
    progress: float | None = None
    """This runs from 0 to 1 for the step that the summary names."""
    remaining_s: float | None = None

    @property
    def headline(self) -> str:
        return f"{self.state}: {self.summary}"

    @property
    def remedy(self) -> str:
        """Return the advice and its command as one line."""
        return f"{self.advice} {self.command}".strip()


class Check(Struct, frozen=True):
    """Holds the result of one check. `advice` is empty when all is well."""

    name: str
    found: str
    advice: str = ""


class SoftwareVersions(Struct):
    coeld: str
    python: str


class DeviceStatus(Struct, frozen=True):
    """Holds what every display shows of a device; see coeld.diagnosis.devices."""

    node: NodeId
    name: str
    """It ends with digits of the id if the device's own name is ambiguous."""
    state: str
    """This is a `DeviceState`. It is not validated, because later releases may add states."""
    coeld_version: str = ""
    last_seen: int | None = None
    """This is a Unix time. It is known only for a member that is away."""

    @property
    def is_running(self) -> bool:
        """Whether it runs as a part of this swarm."""
        return self.state not in ("away", "incompatible")


class ModelStatus(Struct, kw_only=True):
    """Describes a model that some device has installed."""

    name: str
    kind: str
    default: bool
    state: str
    disk_bytes: int
    devices: list[NodeId]
    running: int
    waiting: int
    conflicts: list[str] = []
    """Other models that were installed under its name are kept under these."""
    aliases: list[str] = []
    """It answers for these now."""
    missing_bytes: int = 0
    """The running devices lack this much memory to serve it at all."""
    reduces_images: bool = False
    """Large images get a lower resolution than its own, because the devices lack memory."""


class FallbackStatus(Struct):
    """Describes an alias with fallbacks."""

    name: str
    targets: list[str]
    answering: str
    """A request would go to this target now."""
    reason: str
    fallback_answers: int = 0
    """A fallback has answered so many requests to this device."""
    label: str = ""
    """The owner has given the alias this name, if that differs from its key `name`."""
    not_stored: dict[str, int] = {}
    """This device has no room for these fallbacks, and lacks so many bytes of disk for each."""

    @property
    def shown_name(self) -> str:
        return self.label or self.name

    @property
    def has_fallen_back(self) -> bool:
        return self.answering != self.targets[0]

    def sentence(self) -> str:
        return f"{self.shown_name} is answered by {self.answering}: {self.reason}."


class InstallStatus(Struct):
    name: str
    device: str | None
    """This device installs it. It is None while all devices have failed."""
    progress: float | None
    """Only the installing device knows this."""


class RequestStatus(Struct, kw_only=True, omit_defaults=True):
    model: str
    state: str
    prompt_tokens: int
    cached_tokens: int
    processed_tokens: int
    generated_tokens: int
    remaining_s: float | None
    texts: int | None = None
    """Only requests to embed or rank have this key."""
    coordinator: str | None = None
    """Only forwarded requests have this key. It names the member that computes the answer."""


class LinkStatus(Struct):
    """Names the fields of a `MeasuredLink`, which gossip sends as an array."""

    node: NodeId
    rtt_us: int
    rtt_p99_us: int
    mb_per_s: int


class HealthStatus(Struct):
    """Explains why a device is left out for now; see coeld.wire.health."""

    node: NodeId
    condition: str
    why: str


class EngineStatus(Struct, kw_only=True):
    pid: int | None
    model: str | None
    trouble: str
    """This explains why no model is open."""
    failed: bool = False
    """The last attempt to open the model failed."""
    load_trouble: str
    restarts: int
    context_tokens: int
    kernels: KernelTable
    backend: BackendStatus
    gpu: GpuStatus | None = None
    links: list[LinkStatus]
    token: TokenTimeStatus | None
    stats: EngineStats | None
    """This is None, and `{}` in JSON, until the engine has reported."""

    @property
    def peers(self) -> dict[NodeId, PeerCalls]:
        return self.stats.peers if self.stats else {}

    @property
    def avoided(self) -> dict[NodeId, str]:
        return self.stats.avoided if self.stats else {}

    @property
    def offload(self) -> OffloadStats | None:
        return self.stats.offload if self.stats else None

    @property
    def running_requests(self) -> int:
        return self.stats.requests if self.stats else 0

    @property
    def generated_tokens(self) -> int:
        return self.stats.asked.tokens if self.stats else 0


class DownloadStatus(Struct):
    done_bytes: int
    total_bytes: int
    remaining_s: float | None


class NextVersionStatus(Struct):
    version: int | None
    trouble: str


class WeightsStatus(Struct, kw_only=True):
    fetching: str
    download: DownloadStatus | None = None
    error: str = ""
    next: NextVersionStatus
    missing_blobs: int
    fetched_bytes: int
    deleted_bytes: int = 0
    sent_bytes: int = 0


class AgentStatus(Struct, kw_only=True):
    pid: int
    rss_bytes: int
    uptime_s: float = 0
    default_model: str = ""
    model_source: str = ""
    budget_is_measured: bool
    spans: bool
    kv_copies_on_disk: bool = True
    state_dir: str
    store_dir: str
    store_listed: bool = True
    store_trouble: str = ""
    socket: str


class DaemonStatus(Struct, kw_only=True):
    """Holds all sections. `node`, `engine` and `weights` describe one model."""

    versions: SoftwareVersions
    node: NodeStatus
    devices: list[DeviceStatus] = []
    """This is derived from the other sections, like the verdict."""
    models: list[ModelStatus] = []
    fallbacks: list[FallbackStatus] = []
    installs: list[InstallStatus] = []
    requests: list[RequestStatus] = []
    engine: EngineStatus
    health: list[HealthStatus] = []
    sensors: SensorsStatus
    storage: StorageStatus = field(default_factory=StorageStatus)
    pause: PauseStatus = field(default_factory=PauseStatus)
    weights: WeightsStatus
    network: NetworkStatus = field(default_factory=NetworkStatus)
    shared_name: SharedNameStatus | None = None
    bus: BusStatus
    agent: AgentStatus
    verdict: Verdict
    api: dict[str, int] = {}
    """Counts the requests, in all and by outcome."""
    advice: list[Check] = []

    @property
    def model_name(self) -> str:
        """Name the described model as the subject of a sentence."""
        return self.node.model.name if self.node.model else self.agent.default_model or "The model"

    def to_json(self) -> dict[str, Any]:
        found: dict[str, Any] = msgspec.to_builtins(self)
        if self.engine.stats is None:
            found["engine"]["stats"] = {}
        return found

    @staticmethod
    def from_json(value: dict[str, Any]) -> "DaemonStatus":
        """Invert `to_json`. Raises FrameError."""
        engine = value.get("engine")
        if isinstance(engine, dict) and not engine.get("stats"):
            value = value | {"engine": engine | {"stats": None}}
        try:
            return msgspec.convert(value, DaemonStatus)
        except msgspec.ValidationError as exc:
            raise FrameError(
                f"the daemon's status cannot be read ({exc}). It may run another version of coeld "
                "than this command: restart it. `coeld status --json` shows what it sends."
            ) from exc
