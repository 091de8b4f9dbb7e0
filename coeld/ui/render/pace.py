"""Words the slowdown of a device, for `coeld status`, `coeld auction` and `coeld gossip`."""

from coeld.wire.status_auction import OfferStatus
from coeld.wire.status_gossip import GossipedRecord
from coeld.wire.status_node import MemberStatus


def pace_text(device: MemberStatus | OfferStatus | GossipedRecord) -> str:
    """Return "" for a device at its full speed."""
    cause = "busy with other programs" if device.busy else "slower than usual"
    return (
        f"{cause}, at {device.speed_percent} % of its speed" if device.speed_percent < 100 else ""
    )
