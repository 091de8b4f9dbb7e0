"""Names the installed models that have left with a device. No I/O."""

from collections.abc import Iterator

from coeld.diagnosis.problems import listed
from coeld.wire.status import DaemonStatus


def lost_models(status: DaemonStatus) -> Iterator[str]:
    """Yield sentences for the verdict, without figures that could change."""
    members = {one.node for one in status.node.members} | {m.node for m in status.network.members}
    if members <= {one.node for one in status.node.members if one.is_present}:
        return
    if lost := sorted(one.name for one in status.models if one.missing_bytes or not one.devices):
        yield f"The running devices cannot serve {listed(lost)}."
    for alias in status.fallbacks:
        if alias.has_fallen_back:
            yield f"{alias.shown_name} falls back from {alias.targets[0]} to {alias.answering}."
