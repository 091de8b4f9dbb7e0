"""Decides how much longer than the call deadline a silent holder is waited for. Pure.

Boards stall for a second or two, and a failover that must read experts from a microSD card takes
far longer. So the holder gets a *grace period*, in which its standbys read those experts ahead. The
period ends while they are still reading what a failover needs, so it adds nothing to the pause if
the holder is really gone. A standby that has its experts in memory, or no memory to read them into,
asks for none. A longer deadline for all would instead lengthen every pause after a pulled plug.
"""

from typing import Final

from coeld.ids import NodeId
from coeld.swarm.snapshot import Swarm
from coeld.swarm.update.holdings import Holdings
from coeld.wire.layout import Layout
from coeld.wire.records import GRACE_MS_MAX, Grace

READING_SHARE: Final = 0.5
"""The period is at most this share of a failover's reading. The rest overlaps with the replay."""
READ_AHEAD_MS: Final = GRACE_MS_MAX + 500
"""Reading begins about half a second before the default deadline."""
STEP_MS: Final = 500
"""Periods are rounded down to this step, so that noise in the disk's speed causes no gossip."""


def graces(swarm: Swarm, layout: Layout, holdings: Holdings) -> tuple[Grace, ...]:
    """Return the periods that this device asks for as a standby."""
    me, found = swarm.me, []
    if not (bytes_per_ms := me.device.disk_mb_per_s * 1000):
        return ()
    for holder in sorted(layout.holders):
        on_disk = layout.standby_lots(me.origin, [holder]) & ~holdings.goal.warm
        size = min(READING_SHARE * swarm.demand.bytes_of(on_disk), holdings.read_ahead_bytes)
        if ms := min(GRACE_MS_MAX, int(size / bytes_per_ms) // STEP_MS * STEP_MS):
            found.append((holder, ms))
    return tuple(found)


def reserved_bytes(swarm: Swarm, layout: Layout) -> int:
    """Return the memory that this device's resident standby lots leave free for reading ahead: none
    unless a failover would read long enough for the full period."""
    me, size = swarm.me.origin, swarm.demand.bytes_of
    bytes_per_ms = swarm.me.device.offload_mb_per_s * 1000
    free = swarm.room_bytes(me) - size(swarm.shares(layout).get(me, 0), layout.requantized_lots)
    on_disk_share = 1 - max(0, free) / max(1, size(layout.standby_lots(me)))
    worst = max(size(layout.standby_lots(me, [holder])) for holder in layout.holders)
    is_slow = READING_SHARE * on_disk_share * worst >= GRACE_MS_MAX * bytes_per_ms
    return READ_AHEAD_MS * bytes_per_ms if is_slow else 0


def grace_periods_s(swarm: Swarm) -> dict[NodeId, float]:
    """Return each holder's period. A failover waits for its slowest standby, so that decides."""
    asked = sorted(grace for offer in swarm.records.values() for grace in offer.model.graces)
    return {holder: ms / 1000 for holder, ms in asked}
