"""Engines that misbehave: stubborn, silent, babbling, or gone at once."""

import asyncio
import contextlib
import os
import sys
from dataclasses import replace
from types import SimpleNamespace

import psutil
import pytest

from coeld.agent.engine_link import engine_client
from coeld.agent.engine_link.engine_client import EngineClient, receive_event
from coeld.errors import FrameError, StartError
from coeld.host.child import END_S, NICENESS, Child, start
from coeld.host.json_lines import LINE_BYTES_MAX
from coeld.ids import NodeId
from coeld.store.store import Store
from coeld.wire.ipc.events import Pong
from coeld.wire.ipc.kernels import Kernels
from coeld.wire.ipc.options import EngineOptions
from coeld.wire.records import MeasuredLink
from lab.models.importing import import_file
from lab.models.quantized import write_granite
from lab.waiting import until_async
from tests.fakes.fake_engine import KERNELS
from tests.harness.engine_options import OPTIONS

PREAMBLE = """
import signal, socket, sys, time
sock = socket.socket(fileno=int(sys.argv[1]))
"""
PONG = b'{"ev":"pong"}\n'


def command(code: str) -> tuple[str, ...]:
    return (sys.executable, "-c", PREAMBLE + code)


async def started(code: str) -> Child:
    return await start(lambda fd: [*command(code), *OPTIONS.arguments(fd)], LINE_BYTES_MAX)


def test_the_command_line_carries_every_option() -> None:
    assert EngineOptions.parse(OPTIONS.arguments(7)) == (7, OPTIONS)


def test_an_engine_that_does_not_want_to_stop_is_killed_in_time() -> None:
    async def scenario() -> int:
        ignore = "signal.signal(signal.SIGTERM, signal.SIG_IGN); "
        code = f"{ignore}sock.sendall({PONG!r}); time.sleep(60)"
        process = await started(code)
        assert await receive_event(process) == Pong()
        nice = os.getpriority(os.PRIO_PROCESS, process.process.pid)
        assert nice == min(19, os.getpriority(os.PRIO_PROCESS, 0) + NICENESS)
        return await process.stop()

    assert asyncio.run(scenario()) == -9
    assert END_S < 1.9, "a daemon has 2 s to shut down"


def test_a_cancelled_task_still_kills_its_child(monkeypatch) -> None:
    monkeypatch.setattr("coeld.host.child.END_S", 0.01)

    async def scenario() -> int:
        process = await started("time.sleep(60)")
        asyncio.current_task().cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        return await process.stop()

    assert asyncio.run(scenario()) == -9


@pytest.mark.parametrize(
    "code",
    [
        "sock.sendall(b'rubbish\\n')",
        "sock.sendall(b'[1]\\n')",
        f"sock.sendall(b'x' * {LINE_BYTES_MAX + (1 << 20)}); time.sleep(60)",
    ],
)
def test_what_is_no_message_is_a_frame_error(code: str) -> None:
    async def scenario() -> None:
        process = await started(code)
        try:
            with pytest.raises(FrameError):
                await receive_event(process)
        finally:
            process.kill()
            await process.stop()

    asyncio.run(scenario())


def test_half_a_line_at_the_end_is_the_end() -> None:
    async def scenario() -> None:
        process = await started("sock.sendall(b'{\"ev\":')")
        assert await receive_event(process) is None
        await process.stop()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("code", "says"),
    [
        ("sys.exit(3)", "ended while starting"),
        (
            'sock.sendall(b\'{"ev":"start_failed","message":"port 7 is taken"}\\n\')',
            "port 7 is taken",
        ),
    ],
)
def test_a_first_engine_that_cannot_start_is_a_start_error(code: str, says: str) -> None:
    async def scenario() -> None:
        events: list[object] = []
        try:
            await EngineClient(OPTIONS, events.append, command(code)).run()
        finally:
            assert events == []

    with pytest.raises(BaseExceptionGroup) as caught:
        asyncio.run(scenario())
    (error,) = caught.value.exceptions
    assert isinstance(error, StartError)
    assert says in str(error)


@pytest.mark.parametrize(
    ("cpu_s", "hangs"), [((1, 2, 3, 4), False), ((1, 1, 2), True), ((1, 900, 901), True)]
)
def test_a_start_fails_only_if_the_engine_stands_still_or_spins(monkeypatch, cpu_s, hangs) -> None:
    """The engine speaks once all these readings of its processor time have been taken."""
    readings = [*cpu_s]

    async def scenario() -> None:
        process = await started("sock.recv(1)")

        def cpu_times(_process) -> SimpleNamespace:
            if len(readings) == 1:
                process.reader.feed_data(PONG)
            return SimpleNamespace(user=readings.pop(0), system=0)

        monkeypatch.setattr(psutil.Process, "cpu_times", cpu_times)
        monkeypatch.setattr(engine_client, "START_IDLE_S", 0.01)
        try:
            assert await engine_client._first_event(process) == Pong()
        finally:
            await process.stop()

    with pytest.raises(StartError, match="hangs") if hangs else contextlib.nullcontext():
        asyncio.run(scenario())


def test_a_first_engine_that_was_killed_is_followed_by_another() -> None:
    async def scenario() -> int:
        code = "import os, signal; os.kill(os.getpid(), signal.SIGKILL)"
        link = EngineClient(OPTIONS, lambda _event: None, command(code))
        async with asyncio.TaskGroup() as group:
            running = group.create_task(link.run())
            await until_async(lambda: link.restarts >= 2)
            running.cancel()
        return link.restarts

    assert asyncio.run(scenario()) == 2


def test_the_engine_is_told_when_a_bandwidth_changes() -> None:
    client, sent, node = EngineClient(OPTIONS, lambda _event: None), [], NodeId("a" * 16)
    client._send = sent.append
    for rtt_us, mb_per_s in ((300, 110), (400, 110), (400, 20)):
        client.use_links((MeasuredLink(node, rtt_us, 900, mb_per_s),))
    assert [command.mb_per_s for command in sent] == [{node: 110}, {node: 20}]


def test_a_dense_model_is_offered_the_prefill_speed_of_its_format(tmp_path) -> None:
    file = write_granite(tmp_path / "m.gguf", ["Q4_0"] * 12, layers=1, experts=2)
    demand = import_file(Store(tmp_path / "store"), file, "m").demand()
    client, offered = EngineClient(OPTIONS, lambda _event: None), []
    client.kernels = Kernels(KERNELS.timings, formats={"Q4_0": 1700})
    for changes in {"top_k": demand.experts}, {"top_k": 1}, {"top_k": 0, "expert_format": "Q8_0"}:
        client.slots[0].model = replace(demand, **changes)
        offered.append(client.speeds.row_mb_per_s)
    assert offered == [1700, 1000, 1000]
