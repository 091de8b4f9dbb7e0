"""Limits the API's connections and open requests to what memory and file descriptors allow.

There is room for more connections than requests, so a full server can still refuse a request in
its protocol, and answer health checks.
"""

import resource
from collections.abc import Callable
from functools import cache
from typing import Final

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from coeld.agent.api.failures import failure
from coeld.agent.api.server.body_budget import FREE_BYTES, budget
from coeld.errors import Overloaded

FILES: Final = 4096
"""The agent asks for this many file descriptors, as the service does. Half are for requests, and a
quarter for other connections to the API."""
REQUEST_BYTES: Final = 64_000
"""A waiting request takes up to this much memory, beside its body."""
BODIES_BYTES_MAX: Final = 32 << 20
"""This limits the first FREE_BYTES of all bodies together. The body budget covers the rest."""
ALWAYS_SERVED: Final = ("/health", "/v1/health", "/healthz", "/status", "/metrics")


@cache
def _files() -> int:
    """Raise the soft limit on open files to FILES, as far as allowed, and return how far."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = min(FILES, hard)
    if soft < files:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, hard))
    return files


def connections_max() -> int:
    return _files() * 3 // 4


def requests_max() -> int:
    return min(_files() // 2, budget().total_bytes // REQUEST_BYTES)


class RequestLimit:
    """Passes a request to `app`, or refuses it at once if there is no room."""

    def __init__(self, app: ASGIApp, refuse: Callable[[Request, JSONResponse], Response]) -> None:
        """`refuse` converts an error to the request's protocol."""
        self._app, self._refuse = app, refuse
        self._requests_max = requests_max()
        self._requests = self._bodies_bytes = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] in ALWAYS_SERVED:
            await self._app(scope, receive, send)
            return
        size = _body_bytes(request := Request(scope))
        if self._requests >= self._requests_max or self._bodies_bytes + size > BODIES_BYTES_MAX:
            text = f"This device has {self._requests} open requests, and no room for another."
            refusal = failure(Overloaded(f"{text} Ask again in a moment, or send fewer at once."))
            refusal.headers["Connection"] = "close"
            await self._refuse(request, refusal)(scope, receive, send)
            return
        self._requests += 1
        self._bodies_bytes += size
        try:
            await self._app(scope, receive, send)
        finally:
            self._requests -= 1
            self._bodies_bytes -= size


def _body_bytes(request: Request) -> int:
    if "transfer-encoding" in request.headers:
        return FREE_BYTES
    return min(int(request.headers.get("content-length", 0)), FREE_BYTES)
