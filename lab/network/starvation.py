"""Refuses measurements during which the host did not keep up with a dilated lab.

A device's thread may fall 20 ms behind the lab's clock at no cost (native/dilate.c).
Any further wait for a host core counts as the device's own time, and so makes it seem slower.
A switch that waits for a core delays packets, which slows a group but makes no thread late.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import psutil

from lab.network.lab import Lab

LATE_SHARE_MAX = 0.02
"""A run is starved if its threads together lose more than this share of its time to the host."""
SWITCH_WAIT_SHARE_MAX = 0.3
"""So is one whose switch waits for a core for more than this share. The devices of a group of four
keep it waiting for 7 to 13 % on an idle host."""
MEMORY_BYTES_MIN = 500_000_000
"""So is one that ends with less memory available on the host."""
ATTEMPTS = 3

Result = TypeVar("Result")


class Starved(SystemExit):
    """Ends a benchmark without figures, because they would describe the host's load."""


@contextmanager
def refusing_starved_runs(lab: Lab) -> Iterator[None]:
    """Raises Starved after the block if the host has starved the devices in it."""
    began_s, late_before_s = lab.clock.now(), lab.clock.late_s()
    began_real_s, waited_before_s = time.monotonic(), lab.switch_waited_s()
    yield
    if (available_bytes := psutil.virtual_memory().available) < MEMORY_BYTES_MIN:
        raise Starved(
            f"The host has only {available_bytes / 1e6:.0f} MB of memory left, so the devices "
            "may have read weights from disk, and that run is not reported. Stop other programs, "
            "or use fewer devices."
        )
    wait_share = (lab.switch_waited_s() - waited_before_s) / (time.monotonic() - began_real_s)
    took_s, late_s = lab.clock.now() - began_s, lab.clock.late_s() - late_before_s
    if late_s > LATE_SHARE_MAX * took_s or wait_share > SWITCH_WAIT_SHARE_MAX:
        raise Starved(
            f"The host starved the lab's devices: their threads lost {late_s:.2f} s in a run of "
            f"{took_s:.2f} s at a dilation of {lab.clock.factor:g}, and the switch waited for a "
            f"core for {wait_share:.0%} of it, so that run is not reported. "
            "Stop other programs, or give the lab more dilation or slower devices."
        )


def unstarved(lab: Lab, measure: Callable[[], Result]) -> Result:
    """Return the first result of `measure` that was not starved. Raises Starved after ATTEMPTS."""
    for _ in range(ATTEMPTS - 1):
        try:
            with refusing_starved_runs(lab):
                return measure()
        except Starved as starved:
            print(f"{starved} Trying again.", file=sys.stderr)
    with refusing_starved_runs(lab):
        return measure()
