"""Serves /markdown, which parses an answer for the page."""

import asyncio
from typing import Annotated, Final

from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from coeld.agent.api.answering import body_of
from coeld.agent.api.openai.request import read

TEXT_CHARS_MAX: Final = 100_000
BODY_BYTES_MAX: Final = 12 * TEXT_CHARS_MAX


class MarkdownBody(Struct):
    text: Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]


def route() -> Route:
    parsing = asyncio.Lock()  # one text at a time bounds the memory

    async def serve(request: Request) -> Response:
        wanted = read(await body_of(request, BODY_BYTES_MAX), MarkdownBody)
        async with parsing:
            return await asyncio.to_thread(_response, wanted.text)

    return Route("/markdown", serve, methods=["POST"])


def _response(text: str) -> Response:
    from coeld.agent.api.server.markdown_tree import blocks  # the library takes 2 MB

    return JSONResponse({"blocks": blocks(text)})
