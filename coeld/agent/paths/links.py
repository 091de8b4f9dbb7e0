"""Estimates the round trip and bandwidth of one link. It does no I/O; time is an argument.

The round trip is that of a TCP handshake, so it covers the network alone. What software adds to a
call, each device measures for itself (`cut_us`). Interference only ever lengthens a round trip, so
the lower quartile of the RECENT ones counts. It only ever lowers the delivery rate, so the highest
of the last RATES counts (Cardwell et al., BBR, CACM 2017). A much slower burst is repeated soon.
If the repetitions agree, they replace all earlier rates.
"""

import math
from collections import deque
from typing import Final

from coeld.ids import NodeId
from coeld.wire.records import MeasuredLink

KEPT: Final = 100
"""The 99th percentile is that of this many round trips."""
RECENT: Final = 9
SURE: Final = 3
"""A link is reported only after this many probes."""
RATES: Final = 32
UNSETTLED_S: Final = 2.0
"""A link that is new or seems to change is probed at this interval."""
SETTLED_S: Final = 60.0
LINKS_AT_FULL_RATE: Final = 8
"""With more links, both intervals grow in proportion, so a device's probes do not."""
CHANGE: Final = 1.5
"""A round trip that differs from the estimate by this factor may be a change."""
FALL: Final = 3.0
"""A burst that is this many times slower than the estimate may be a change."""
FALL_BURSTS: Final = 5
"""This many of them in a row confirm it."""
RETRY_S: Final = 120.0
RETRY_S_MAX: Final = 24 * 3600.0
"""A link that has become slow may lose all its work. So it gets further bursts without work, at
intervals that double from the first of these to the second, until it has recovered."""


class LinkMeter:
    """Keeps the samples of the link to one device, and says when the next is due."""

    def __init__(self) -> None:
        self._rtts_us: deque[int] = deque(maxlen=KEPT)
        self._rates: deque[float] = deque(maxlen=RATES)
        self._burst_at_s = -math.inf
        self._slow_bursts = 0
        self._rate_before_fall = 0.0
        self._retry_s = math.inf
        self.due_s = -math.inf
        self.link_count = 1
        """The device measures so many links."""

    @property
    def known(self) -> bool:
        return len(self._rtts_us) >= SURE

    @property
    def _stretch(self) -> float:
        return max(1, self.link_count / LINKS_AT_FULL_RATE)

    @property
    def _rtt_us(self) -> int:
        recent = sorted([*self._rtts_us][-RECENT:])
        return recent[len(recent) // 4]

    def connected(self, rtt_s: float, now_s: float) -> None:
        """Record a handshake. The first ones follow each other at once, because the first
        placement waits for them."""
        self._rtts_us.append(rtt_us := max(1, round(rtt_s * 1e6)))
        is_settled = len(self._rtts_us) >= RECENT and 1 / CHANGE <= rtt_us / self._rtt_us <= CHANGE
        interval_s = SETTLED_S if is_settled else UNSETTLED_S if self.known else 0
        self.due_s = now_s + interval_s * self._stretch

    def delivered(self, bytes_per_s: float, now_s: float) -> None:
        """Record the rate of a burst."""
        if now_s >= self._burst_at_s + self._retry_s:
            self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
        self._rates.append(bytes_per_s)
        self._burst_at_s, highest = now_s, max(self._rates)
        self._slow_bursts = self._slow_bursts + 1 if 0 < FALL * bytes_per_s < highest else 0
        if self._slow_bursts >= FALL_BURSTS:
            self._rates = deque([*self._rates][-FALL_BURSTS:], maxlen=RATES)
            self._rate_before_fall = max(self._rate_before_fall, highest)
            self._slow_bursts, self._retry_s = 0, RETRY_S
        elif self._slow_bursts:
            self.due_s = min(self.due_s, now_s + UNSETTLED_S * self._stretch)
        elif FALL * highest >= self._rate_before_fall:
            self._rate_before_fall, self._retry_s = 0.0, math.inf

    def wants_burst(self, worked_at_s: float, now_s: float) -> bool:
        """Return whether to measure the bandwidth, given the time of the last forward pass. An idle
        swarm sends no bursts over known, sound links."""
        return (
            len(self._rates) < SURE
            or self._slow_bursts > 0
            or worked_at_s >= self._burst_at_s + SETTLED_S / 2 * self._stretch
            or now_s >= self._burst_at_s + self._retry_s
        )

    def estimate(self, node: NodeId) -> MeasuredLink:
        """The percentile is by nearest rank, so that it is never below the recent quartile."""
        p99_us = sorted(self._rtts_us)[math.ceil(99 * len(self._rtts_us) / 100) - 1]
        rate = max(self._rates, default=0)
        return MeasuredLink(node, self._rtt_us, p99_us, max(1, round(rate / 1e6)) if rate else 0)
