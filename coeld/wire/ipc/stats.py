"""The engine's answer to GetStats. Its fields are published as `engine.stats` in /status."""

from typing import Final

from msgspec import Struct, field

from coeld.ids import NodeId
from coeld.sizing.facts import BATCH_TOKENS_MAX

UNCOPIED_TOKENS_MAX: Final = 2 * BATCH_TOKENS_MAX
"""Copies may lag this far behind a prefill even when there is room for them."""


class RequestCounts(Struct):
    """Counts the requests that this device has received, without its work for other devices."""

    requests: int = 0
    prompt_tokens: int = 0
    tokens: int = 0
    """These were generated."""


class SentBytes(Struct, frozen=True):
    """Counts what the engine has sent to other devices since it started."""

    activations: int = 0
    """This includes all other messages that computing needs, such as images and pings."""
    kv_copies: int = 0
    """This includes the pages that other devices have fetched."""
    relayed: int = 0
    """It has passed this on between two devices without a direct link."""


class PeerCalls(Struct, frozen=True):
    calls: int
    failures: int
    late: int
    rtt_us_p50: float | int | None
    stalls: int = 0
    """Counts the silences beyond the call deadline that ended without a failover."""


class Protection(Struct, frozen=True):
    """Describes the copies of the last conversation that this device has coordinated."""

    tokens: int
    protected_tokens: int
    """This many would not be computed again, whichever single device were lost."""
    recompute_s: float | None
    """The others take this long at the pace of the last prompt; None if that is not known."""

    @property
    def lacks_copies(self) -> bool:
        return self.tokens - self.protected_tokens > UNCOPIED_TOKENS_MAX


class OffloadStats(Struct, frozen=True, kw_only=True):
    """Describes the experts that are read from disk on demand."""

    lots: int
    expert_bytes: int
    in_memory_bytes: int
    hits: int | float
    misses: int | float
    read_bytes: int | float
    wait_s: int | float
    hit_rate: float | None
    token_read_bytes: int | None
    token_wait_us: int | None
    """The last three describe recent tokens, and are None until an offloaded expert is used."""


class WaitStats(Struct, frozen=True, kw_only=True):
    """Describes how this device has chosen to wait for the all-reduces of decode."""

    spins: bool = False
    preload_bytes: int = 0
    """It loads up to this much of the next weights meanwhile."""
    spin_speedup: float | None = None
    """Its group decoded this many times as fast when spinning as when sleeping."""
    preload_speedup: float | None = None
    """This is the same for spinning and loading."""
    rounds: int = 0
    """Both are medians of this many comparisons."""
    has_cpu_quota: bool = False
    """It then always sleeps, and compares nothing."""


class EngineStats(Struct, kw_only=True, tag_field="ev", tag="stats"):
    # Totals over all slots
    rss_bytes: int
    worker_bytes: int = 0
    """The workers for images and texts have this much anonymous memory besides."""
    weights_bytes: int
    mapped_bytes: int = 0
    kv_bytes: int
    guest_kv_bytes: int
    """This part of the KV cache serves the requests of other devices."""
    preemptions: int = 0
    requests: int
    waiting: int = 0
    asked: RequestCounts = field(default_factory=RequestCounts)
    refused: int
    """The data port has refused this many connections."""
    idle_s: float | None = None
    """The last forward pass ended this long ago; None if there was none."""
    kv_copy_bytes: int = 0
    """This part of `kv_bytes` holds copies of other devices' pages."""
    kv_spilled_bytes: int = 0
    """Further copies of this size have found no memory, and lie on the disk."""
    copying: bool = False
    """Some of this device's pages have yet to be copied to others."""
    sent_bytes: SentBytes = SentBytes()

    # The model in the slot that GetStats names, if one is open
    kv_limit_bytes: int = 0
    kv_bits: int = 0
    """Requests to this device have a KV cache of this precision."""
    auto_kv_bits: int = 0
    """They would have this one with `engine.kv_cache_bits = "auto"`."""
    protection: Protection | None = None
    lots: int = 0
    peers: dict[NodeId, PeerCalls] = {}
    avoided: dict[NodeId, str] = {}
    """Routes leave these devices out for now, for these reasons."""
    steps: str = ""
    without_copies: list[NodeId] = []
    """Copying KV pages to these devices has failed, and will be tried again."""
    token_us: int = 0
    offload: OffloadStats | None = None
    all_reduce_wait: WaitStats | None = None
