"""Serves the web page, whose files are read from disk for each request.

They hold no secret, so they are served without a key; what the page then asks for needs one. The
browser is told to run and load nothing but these files, and to make no HTML of any text.

The page may connect only to its own origin. To fail over, it loads /page/member?url=URL, an empty
frame that may connect only to that URL, and only if a present member serves its API there.
"""

import asyncio
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.routing import Route

FILES: Final = {path.name: path for path in (Path(__file__).parents[2] / "page").iterdir()}
RUNNING: Final = "Ollama is running"
"""Some of Ollama's clients check their connection by looking for this text at /."""
ORIGIN: Final = re.compile(r"[\w+.-]+://[\w.:-]+/?", re.ASCII)
"""Matches an origin that a content security policy can name."""
MEMBER_PATH: Final = "/page/member"
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'"
)
HEADERS: Final = {
    "Cache-Control": "no-cache",  # a new version shows at the next load
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}


def routes(origins: Iterable[str], member_urls: Callable[[], Iterable[str | None]]) -> list[Route]:
    """Pages of `origins` may show the page in a frame. "*" does not count: a stranger's page could
    trick people into clicks that remove models."""
    framers = [one.rstrip("/") for one in origins if ORIGIN.fullmatch(one)]

    async def file(request: Request) -> Response:
        path = FILES.get(request.path_params.get("name", "index.html"))
        if path is None:
            raise HTTPException(404)
        origin = f"http://{request.headers.get('host', '')}"
        frame = f"{origin}{MEMBER_PATH}" if ORIGIN.fullmatch(origin) else "'none'"
        headers = _headers(f"{POLICY}; frame-src {frame}", framers or ["'none'"])
        return Response(await asyncio.to_thread(path.read_bytes), 200, headers, TYPES[path.suffix])

    async def member(request: Request) -> Response:
        url, ancestors = request.query_params.get("url", ""), ["'self'", *framers]
        if not (ORIGIN.fullmatch(url) and url in member_urls()):
            headers = _headers("default-src 'none'", ancestors)
            return PlainTextResponse("No member serves its API at this URL.", 404, headers)
        headers = _headers(f"default-src 'none'; connect-src {url}", ancestors)
        return HTMLResponse("<!doctype html><title>coeld</title>", headers=headers)

    async def root(request: Request) -> Response:
        wants_html = "text/html" in request.headers.get("accept", "").lower()
        response = await file(request) if wants_html else PlainTextResponse(RUNNING)
        response.headers["Vary"] = "Accept"
        return response

    return [Route("/", root), Route(MEMBER_PATH, member), Route("/page/{name}", file)]


def _headers(policy: str, ancestors: Iterable[str]) -> dict[str, str]:
    return HEADERS | {"Content-Security-Policy": f"{policy}; frame-ancestors {' '.join(ancestors)}"}
