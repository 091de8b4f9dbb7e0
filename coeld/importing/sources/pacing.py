"""Decides when a download pauses: after a failure, and to stay below a rate limit."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from coeld.errors import FetchFailed
from coeld.units import duration_text

T = TypeVar("T")

OUTAGE_S: Final = 20 * 60.0
FIRST_CONTACT_S: Final = 45.0
PAUSE_MIN_S: Final = 0.5
PAUSE_MAX_S: Final = 15.0
REPORT_S: Final = 60.0
"""A wait is reported at once, and then this often."""
BURST_S: Final = 0.25
"""A download that has fallen behind its rate limit may catch up by this much."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DownloadLimits:
    bytes_per_s: int | None = None
    outage_s: float = OUTAGE_S
    """Requests are repeated until no data has arrived for this long."""
    first_contact_s: float = FIRST_CONTACT_S
    """If the hub has never answered, the download fails within this time."""
    retry_after_max_s: float = 3600.0
    """If the server asks for a longer wait, the download fails at once."""


class TransientFailure(FetchFailed):
    """The request is worth another attempt, after `retry_after_s` at the earliest. A failure that
    is more likely to last has `retries_max`."""

    def __init__(
        self, problem: str, advice: str, retry_after_s: int = 0, retries_max: int | None = None
    ) -> None:
        super().__init__(f"{problem}: {advice}")
        self.problem, self.retry_after_s, self.retries_max = problem, retry_after_s, retries_max


class Pacer:
    """Paces the requests of one installation. `on_wait` gets a line that says why it waits, and ""
    when that is over."""

    def __init__(self, limits: DownloadLimits, on_wait: Callable[[str], None]) -> None:
        self._limits, self._on_wait = limits, on_wait
        self.reached: set[str] = set()
        """Holds the hosts that have answered."""
        self._created_s = self._attempted_s = self._due_s = time.monotonic()
        self._failing_since_s: float | None = None
        self._reported_s = -math.inf
        self._limited_retries = 0

    def retry(self, attempt: Callable[[], T]) -> T:
        """Repeats `attempt` while it raises TransientFailure. Raises FetchFailed."""
        while True:
            try:
                result = attempt()
            except TransientFailure as failure:
                self.back_off(failure)
            else:
                self.succeeded()
                return result

    def back_off(self, failure: TransientFailure) -> None:
        """Sleeps until the next attempt is due. Raises FetchFailed if there is to be none."""
        now_s, limits = time.monotonic(), self._limits
        if self._failing_since_s is None:
            self._failing_since_s = now_s
        waited_s = now_s - self._failing_since_s
        pause_s = max(PAUSE_MIN_S, min(waited_s, PAUSE_MAX_S), failure.retry_after_s)
        if self.reached:
            left_s, needed_s = limits.outage_s - waited_s, 0.0
        else:  # the next attempt must end in time, and may take as long as the last
            left_s = limits.first_contact_s - (now_s - self._created_s)
            needed_s = pause_s + now_s - self._attempted_s
        limit = f"for up to {duration_text(left_s)}"
        if failure.retries_max is not None:
            self._limited_retries += 1
            if self._limited_retries > failure.retries_max:
                raise FetchFailed(str(failure)) from failure
            limit = f"up to {failure.retries_max} times"
        if left_s <= needed_s or failure.retry_after_s > limits.retry_after_max_s:
            raise FetchFailed(str(failure)) from failure
        if failure.retry_after_s > PAUSE_MAX_S:
            self._on_wait(
                f"{failure.problem}: waiting {duration_text(pause_s)}, as the server asks"
            )
        elif now_s - self._reported_s >= REPORT_S:
            self._reported_s = now_s
            self._on_wait(f"{failure.problem}: waiting and retrying {limit}")
        time.sleep(pause_s)
        self._attempted_s = time.monotonic()

    def succeeded(self) -> None:
        if self._failing_since_s is not None:
            self._failing_since_s, self._reported_s, self._limited_retries = None, -math.inf, 0
            self._on_wait("")

    def throttle(self, received_bytes: int) -> None:
        """Sleeps for as long as these bytes take at the rate limit."""
        if rate := self._limits.bytes_per_s:
            now_s = time.monotonic()
            self._due_s = max(self._due_s, now_s - BURST_S) + received_bytes / rate
            time.sleep(max(0.0, self._due_s - now_s))
