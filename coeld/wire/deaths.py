"""Finds the requests that kill engines, from what each engine was computing when it died. Pure.

An engine keeps its current work in memory that its agent can still read afterwards
(coeld.engine.model.work_log). The agent gossips that as a `Death`, so all members come to the same
conclusion. A request is *fatal* if two attempts at the same token have each killed an engine, and
those deaths have no other request in common.
"""

import struct
from collections.abc import Iterable
from itertools import combinations, product
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

ID_BITS: Final = 32
ITEMS_MAX: Final = 64
"""A batch has at most this many requests."""
DEATHS_MAX: Final = 4
REMEMBER_S: Final = 900.0
"""A device gossips its last DEATHS_MAX deaths for this long."""
ITEM: Final = struct.Struct("<4I?")
BATCH_BYTES: Final = ITEMS_MAX * ITEM.size
LOG_BYTES: Final = 32 * BATCH_BYTES
"""The work log has room for this many threads."""

Uint32 = Annotated[int, Meta(ge=0, lt=1 << ID_BITS)]


class WorkItem(NamedTuple):
    trace_id: Uint32
    """Identifies a request on all devices. It is 0 for the engine's own requests."""
    attempt: Uint32
    """This random number changes whenever the request is resumed."""
    first: Uint32
    stop: Uint32
    """The request has to get past these positions to make progress."""
    in_pass: bool
    """This is a forward pass, and not the request's template, grammar, sampler or parser."""

    def repeats(self, other: "WorkItem") -> bool:
        is_retry = self.trace_id == other.trace_id and self.attempt != other.attempt
        return is_retry and self.first < other.stop and other.first < self.stop


Death = Annotated[tuple[WorkItem, ...], Meta(max_length=ITEMS_MAX)]
Deaths = Annotated[tuple[Death, ...], Meta(max_length=DEATHS_MAX)]


def pack_work(items: Iterable[WorkItem]) -> bytes:
    return b"".join([ITEM.pack(*item) for item in items])[:BATCH_BYTES]


def unpack_work(log: bytes) -> Death:
    return tuple(WorkItem(*row) for row in ITEM.iter_unpack(log) if row[0])[:ITEMS_MAX]


def fatal_requests(by_device: Iterable[Deaths]) -> dict[int, bool]:
    """Map the trace id of each fatal request to whether it is certainly the cause. If only one
    device has died, and in forward passes, that device may be faulty instead."""
    deaths = [(device, death) for device, own in enumerate(by_device) for death in own]
    found: dict[int, bool] = {}
    for (device, death), (other_device, other) in combinations(deaths, 2):
        common = {a.trace_id: a.in_pass for a, b in product(death, other) if a.repeats(b)}
        if len(common) == 1:
            trace_id, in_pass = common.popitem()
            found[trace_id] = found.get(trace_id) or device != other_device or not in_pass
    return found


def suspected_requests(by_device: Iterable[Deaths]) -> dict[int, int]:
    """Map the requests that have shared a death to a position. Up to there each gets batches of
    its own, so that another death shows which of them is the cause."""
    shared = (item for own in by_device for death in own if death[1:] for item in death)
    return dict(sorted((item.trace_id, item.stop) for item in shared))
