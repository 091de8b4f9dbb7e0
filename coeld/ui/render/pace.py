"""Words the present speed of a device, for `coeld status`, `coeld auction` and `coeld gossip`."""

from typing import Final

from coeld.wire.status_auction import OfferStatus
from coeld.wire.status_gossip import GossipedRecord
from coeld.wire.status_node import DeliveryStatus, MemberStatus

UNREMARKABLE_POINTS: Final = 15


def pace_text(device: MemberStatus | OfferStatus | GossipedRecord) -> str:
    """Return "" for a device at its full speed."""
    cause = "busy with other programs" if device.busy else "slower than usual"
    return (
        f"{cause}, at {device.speed_percent} % of its speed" if device.speed_percent < 100 else ""
    )


def delivered_text(name: str, delivered: DeliveryStatus | None) -> str:
    """Return "" for a device that delivers about its calibrated speeds."""
    if delivered is None:
        return ""
    phases = ("decode", delivered.decode_percent), ("prefill", delivered.prefill_percent)
    measured = [(phase, percent) for phase, percent in phases if percent]
    sentences = []
    if any(abs(percent - 100) > UNREMARKABLE_POINTS for _, percent in measured):
        parts = " and ".join(f"{percent} % in {phase}" for phase, percent in measured)
        sentences.append(f"Of its calibrated speed, {name} has delivered {parts}.")
    if delivered.is_on_trial:
        sentences.append(f"{name} has had no work, and offers its best speed to be measured again.")
    return " ".join(sentences)
