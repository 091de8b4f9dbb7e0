"""Defines the limits by which an engine decides to wait, to switch routes or to give up."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

Clock: TypeAlias = Callable[[], float]
"""Returns monotonic seconds."""


@dataclass(frozen=True, slots=True)
class EngineLimits:
    chunk_s: float = 0.4
    """A chunk of a prompt should take this long. Larger chunks are more efficient, but a new
    request waits for the one under way."""

    replay_s_max: float = 0.5
    """If a replay takes longer, a pipeline of the previous layout is kept as long as it works."""
    leave_wait_s: float = 2.5
    """A change of route waits at most this long for a page to fill. A device that stops serves for
    up to 3 s more."""
    return_wait_s: float = 15.0
    """It may wait this long if no device is leaving the route."""
    hand_over_wait_s: float = 2.0
    """A stopping coordinator waits less, so that its successor can still fetch pages from it."""

    fetch_pages_min: int = 4
    """A new request asks other devices only if this many pages are missing. That is often in vain,
    and should cost little beside its prefill."""
    fetch_start_deadlines: float = 0.2
    """However cheap its pages are, a fetch has this share of the call deadline to get going."""
    fetch_retry_s: float = 10.0
    """A device is not asked for pages for this long after it has missed a deadline."""

    copy_reply_deadlines: float = 3.0
    """A device must begin its reply to a copy within this many call deadlines."""
    copy_retry_s: float = 5.0
    """A device that has failed gets no copies for this long, or until the route table changes."""
    copy_retry_s_max: float = 300.0
    """The time doubles up to this while it keeps missing deadlines, which delays other copies."""

    gpu_start_s: float = 15.0
    gpu_calibration_s: float = 40.0
    """Opening a model waits for both, for each provider."""
    gpu_reply_s: float = 30.0
    """One reply may take this long. The first run of a graph compiles its shaders."""
