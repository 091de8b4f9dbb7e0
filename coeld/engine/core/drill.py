"""Leaves a healthy device out in mid-answer, for the report of `coeld bench --swarm`.

The answer then recovers as it does after a failure: on the device's standbys, or on another
coordinator if that is the one left out. Only the router knows of it, so no health table changes.

A drill never holds up other work. It ends as soon as its coordinator has any, and the other devices
refuse it then as they refuse optional requests (coeld.engine.model.activity).
"""

from coeld.engine.core.request import Request
from coeld.engine.parallel.rank import Local
from coeld.engine.parallel.router import Router
from coeld.errors import BadRequest, CoeldError, EngineGone, PeerBusy, PeerRefused
from coeld.wire.layout import ranks
from coeld.wire.requests import DrillObstacle


def follow_drill(request: Request, active: int, local: Local, router: Router) -> CoeldError | None:
    """Have the router leave the device out once that is due. Return the error that ends the
    request here, if any. `active` counts the scheduler's requests."""
    assert request.drill is not None
    if active > 1 or local.activity.is_shared:
        return _ended(DrillObstacle.BUSY)
    if request.generated < request.drill.after_tokens:
        return None
    if router.left_out is None and request.generated > request.inherited:
        request.stalls.since_s = request.stats.committed_s
    node = router.left_out = request.drill.node
    if node == local.me:
        return EngineGone("it is left out for a drill")
    is_needed = any(node in ranks(stage) for stage in router.route().stages)
    return _ended(DrillObstacle.NO_STANDBY) if is_needed else None


def drill_refused(error: PeerRefused) -> CoeldError:
    return _ended(DrillObstacle.BUSY if isinstance(error, PeerBusy) else DrillObstacle.NOT_READY)


def _ended(obstacle: DrillObstacle) -> CoeldError:
    return BadRequest(f"The drill has ended, because {obstacle.value}.", "drill", obstacle.name)
