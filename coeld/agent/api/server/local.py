"""Makes routes that change the device, which only programs on the unix socket may use.

The gate opens a few of them to owner keys as well.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api.answering import body_of
from coeld.agent.api.failures import failure, plain
from coeld.agent.api.openai.request import json_object
from coeld.agent.api.server.gate import BY_OWNER
from coeld.agent.api.server.sockets import Caller, caller_of
from coeld.errors import BadRequest, CoeldError

Act = Callable[[Any], Awaitable[dict[str, Any]]]
"""An action takes a JSON object and returns another."""


def local_route(path: str, act: Act) -> Route:
    """Return a POST route that runs `act`."""

    async def answer(request: Request) -> Response:
        if caller_of(request.scope) is not Caller.SOCKET and BY_OWNER not in request.scope:
            text = "only programs that use the local unix socket, with no proxy, may ask for this."
            return plain(403, text, "invalid_request_error")
        try:
            return JSONResponse(await act(json_object(await body_of(request) or b"{}")))
        except (ValueError, KeyError, TypeError, AttributeError) as exc:
            return failure(BadRequest(f"the request body is invalid: {exc!r}."))
        except CoeldError as exc:
            return failure(exc)
        except OSError as exc:
            return failure(CoeldError(f"the state directory cannot be written: {exc}."))

    return Route(path, answer, methods=["POST"])
