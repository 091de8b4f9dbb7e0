"""Defines the results, which are also the JSON of `coeld bench --swarm`.

Devices are numbered from 1, beginning with the one that was asked. A part that could not be
measured says why in `not_measured`, and lacks its figures.
"""

from msgspec import Struct

from coeld.wire.ipc.stats import WaitStats
from coeld.wire.status_host import HeatStatus


class _Part(Struct, kw_only=True, omit_defaults=True):
    pass


class MeasuredSpeeds(_Part, kw_only=True):
    """Holds medians over the repeats. Predictions are in tokens per second too."""

    not_measured: str = ""
    prefill_tokens_per_s: float | None = None
    decode_tokens_per_s: float | None = None
    predicted_prefill: float | None = None
    predicted_decode: float | None = None


class AloneTiming(MeasuredSpeeds, kw_only=True):
    threads: int | None = None
    backend: str | None = None


class SwarmTiming(MeasuredSpeeds, kw_only=True):
    draft_acceptance: float
    draft_gain: float
    """Both are 0 without drafts."""
    compute_ms: float
    waiting_ms: float
    network_ms: float
    overhead_ms: float
    """These four add up to the time of a decoded token."""


class AnswerTraffic(_Part, kw_only=True):
    """Holds the mean bytes that all devices send for one prompt and its answer."""

    not_measured: str = ""
    total_bytes: int | None = None
    activation_bytes: int | None = None
    kv_copy_bytes: int | None = None


class Quality(_Part, kw_only=True):
    """Compares the predictions after a pruned prompt with those after the exact one."""

    not_measured: str = ""
    kl: float | None = None
    """This is the mean KL divergence over the exact answers, in nats per token."""
    kl_error: float | None = None
    """This is its standard error."""
    top1_agreement: float | None = None
    tokens_scored: int | None = None


class Pruned(_Part, kw_only=True):
    not_measured: str = ""
    kl_budget: float
    prefill_tokens_per_s: float | None = None
    decode_tokens_per_s: float | None = None
    prefill_gain: float | None = None
    decode_gain: float | None = None
    """Both are medians of the ratios to the exact answer that ran just before."""
    expert_rows_saved: float | None = None
    """This part of the prompt's expert rows was not computed."""
    traffic: AnswerTraffic | None = None
    quality: Quality | None = None


class DrillResult(_Part, kw_only=True):
    not_measured: str = ""
    left_out: int | None = None
    was_coordinator: bool | None = None
    after_tokens: int | None = None
    tokens: int | None = None
    equal_tokens: int | None = None
    """The answer began with this many tokens of the undisturbed one."""
    is_same_text: bool | None = None
    pause_s: float | None = None
    passed_over: list[int] = []
    """These devices were tried first, but no standby could take over at once."""


class DeviceHardware(Struct, kw_only=True):
    board: str
    processor: str
    system: str
    kernel: str
    memory_bytes: int
    backend: str
    kernels: str
    threads: int
    throttled: list[str]
    """These causes have slowed it down since its daemon started."""
    open_models: int


class Device(Struct, kw_only=True):
    number: int
    coeld: str
    asks: bool
    share: float
    """It computes this part of the model's experts."""
    budget_bytes: int
    weights_bytes: int | None
    resident_bytes: int | None
    kernel_mb_per_s: int
    row_mb_per_s: int
    disk_mb_per_s: int
    celsius: int | None
    gpu: str
    hardware: DeviceHardware | None
    """Like the weights and the resident memory, a member on an earlier release lacks it."""


class Link(Struct):
    """Describes the link from the first device to another."""

    device: int
    rtt_us: int
    rtt_p99_us: int
    mb_per_s: int


class NumberedStage(Struct):
    first: int
    stop: int
    devices: list[int]


class UsedSettings(Struct, kw_only=True):
    """Those of the first device apply."""

    backend: str
    kv_bits: int
    kl_budget: float
    """This is configured. The speeds of `alone` and `swarm` are measured without it."""
    used_gpu: bool
    requantized_share: float
    reads_experts_from_disk: bool


class SwarmReport(_Part, kw_only=True):
    coeld: str
    model: str
    weights_bytes: int
    source_bytes: int
    """The model takes this much with 16 bits for each parameter."""
    prompt_tokens: int
    gen_tokens: int
    repeats: int
    settings: UsedSettings
    board: str
    processor: str
    system: str
    kernel: str
    heat: HeatStatus
    """These five describe the first device."""
    devices: list[Device]
    links: list[Link]
    stages: list[NumberedStage]
    ranks_by_stage: list[int]
    coordinator: int | None
    is_layout_steady: bool
    """All timed answers took the route in `stages`."""
    alone: AloneTiming
    swarm: SwarmTiming
    traffic: AnswerTraffic
    all_reduce_wait: WaitStats | None
    pruned: Pruned | None = None
    drill: DrillResult | None = None
    """Only --report measures these two."""
