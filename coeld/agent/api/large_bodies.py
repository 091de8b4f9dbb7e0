"""Parses large request bodies in a thread, so that heartbeats and other requests go on.

A body of several MB with very many small values takes seconds, although the time is linear.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar, TypeVarTuple

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

INLINE_BYTES_MAX: Final = 64 << 10
"""A smaller body is parsed at once, and waits for no larger one."""

_parser: Final = ThreadPoolExecutor(1, "bodies")
"""Parsing takes many times the size of a body, so only one is parsed at a time."""


async def parse_body(
    size_bytes: int, parse: Callable[[*Arguments], T], *arguments: *Arguments
) -> T:
    """Return `parse(*arguments)`, which must not touch the agent's state. Raises what it does."""
    if size_bytes <= INLINE_BYTES_MAX:
        return parse(*arguments)
    return await asyncio.get_running_loop().run_in_executor(_parser, parse, *arguments)
