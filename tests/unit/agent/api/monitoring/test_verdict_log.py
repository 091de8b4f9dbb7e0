"""Which changes of the verdict reach the log."""

import asyncio
import logging

import pytest
from msgspec import to_builtins

from coeld.agent.api.monitoring import verdict_log
from coeld.wire.status import Verdict
from tests.harness.swarm_status import typed

FETCHING = Verdict("starting", "This device is fetching its part of tiny.")
LOADING = Verdict("starting", "tiny is being loaded.")
READY = Verdict("ready", "tiny can answer on this device.")
AWAY = Verdict("degraded", "shed has been away for a while.")


@pytest.mark.parametrize(
    ("verdicts", "logged"),
    [
        ([READY, READY, AWAY, AWAY, READY], [READY, AWAY, READY]),
        ([FETCHING, LOADING, FETCHING, LOADING, READY], [FETCHING, LOADING, READY]),
        ([LOADING, READY, LOADING, READY], [LOADING, READY, LOADING, READY]),
    ],
    ids=["changes", "batches of one start", "two starts"],
)
def test_each_change_and_each_step_of_a_start_is_logged_once(verdicts, logged, caplog, monkeypatch):
    monkeypatch.setattr(verdict_log, "SETTLE_S", 0)
    caplog.set_level(logging.INFO, verdict_log.log.name)
    remaining, changed = list(verdicts), asyncio.Event()

    async def status():
        if not remaining:
            raise EOFError
        changed.set()
        return typed({"verdict": to_builtins(remaining.pop(0))})

    with pytest.raises(EOFError):
        asyncio.run(verdict_log.log_verdicts(status, changed))
    assert caplog.messages == [verdict.headline for verdict in logged]
