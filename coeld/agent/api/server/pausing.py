"""Serves /pause and /resume, by which the owner takes this device back for a while."""

from typing import Any

from msgspec import structs
from starlette.routing import Route

from coeld.agent.api.server.local import local_route
from coeld.errors import BadRequest
from coeld.host.disk_threads import in_state_thread
from coeld.host.pause import MINUTES_MAX, Pause


def routes(pause: Pause) -> list[Route]:
    async def begin(body: Any) -> dict[str, Any]:
        minutes = body.get("minutes")
        if minutes is not None and not (type(minutes) is int and 1 <= minutes <= MINUTES_MAX):
            raise BadRequest(f"minutes must be a whole number from 1 to {MINUTES_MAX}.", "minutes")
        await in_state_thread(pause.begin, minutes)
        return structs.asdict(pause.status())

    async def end(_: Any) -> dict[str, Any]:
        await in_state_thread(pause.end)
        return structs.asdict(pause.status())

    return [local_route("/pause", begin), local_route("/resume", end)]
