"""Writes the verdict to the log, one line whenever it changes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from coeld.agent.support.tasks import wait_at_most
from coeld.wire.status import DaemonStatus

SETTLE_S: Final = 1.0
"""The verdict is read this long after a change, so that passing states stay out of the log."""
IDLE_S: Final = 60.0
"""Without news from the node it is read this often, which costs an idle device little."""

log = logging.getLogger(__name__)


async def log_verdicts(
    status: Callable[[], Awaitable[DaemonStatus]], changed: asyncio.Event
) -> None:
    """Run until cancelled. `changed` is set when the verdict may have changed.

    Each step of a start is logged once: a joining device fetches and loads by turns, in batches.
    """
    last = ""
    steps: set[str] = set()
    while True:
        await asyncio.sleep(SETTLE_S)
        changed.clear()
        verdict = (await status()).verdict
        if verdict.headline != last and verdict.headline not in steps:
            log.info("%s", f"{verdict.headline} {verdict.remedy}".rstrip())
        last = verdict.headline
        if verdict.state == "starting":
            steps.add(last)
        else:
            steps.clear()
            await wait_at_most(changed, IDLE_S)
