"""The page for people who have no other program: its files, read from disk when asked for.

They hold no secret, so they are served without a key; what the page then asks for needs one. The
browser is told to run and load nothing but these files, and to make no HTML of any text.
"""

from pathlib import Path
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import FileResponse, Response
from starlette.routing import Route

FILES: Final = {path.name: path for path in (Path(__file__).parents[1] / "page").iterdir()}
HEADERS: Final = {
    "Cache-Control": "no-cache",  # a new version is there with the next look
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}


async def _file(request: Request) -> Response:
    path = FILES.get(request.path_params.get("name", "index.html"))
    if path is None:
        raise HTTPException(404)
    return FileResponse(path, headers=HEADERS, media_type=TYPES[path.suffix])


ROUTES: Final = [Route("/", _file), Route("/page/{name}", _file)]
