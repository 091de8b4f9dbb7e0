"""Work that ends with a signal."""

import asyncio
import contextlib
import gc
import socket
import ssl

import pytest
import uvloop

from coeld.agent.support.tasks import aligned_delay_s, cancel_and_wait, report_loop_error, run_until


def test_work_that_ends_first_gives_its_result() -> None:
    assert asyncio.run(run_until(asyncio.Event().wait(), asyncio.sleep(0, "done"))) == "done"


def test_work_is_cancelled_when_the_signal_comes_first() -> None:
    assert asyncio.run(run_until(asyncio.sleep(0), asyncio.Event().wait())) is None


@pytest.mark.parametrize(
    ("now_s", "interval_s", "due_s"),
    [(7.0, 1, 8), (7.3, 1, 8), (6.9995, 1, 8), (7.6, 0.5, 8), (6.1, 2, 8), (7.3, 5, 10)],
)
def test_periodic_tasks_wake_together_and_only_once_after_an_early_timer(
    monkeypatch, now_s, interval_s, due_s
) -> None:
    async def delay_s() -> float:
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
        return aligned_delay_s(interval_s)

    assert now_s + asyncio.run(delay_s()) == pytest.approx(due_s)


@pytest.mark.parametrize(("now_s", "due_s"), [(6.1, 6.5), (6.4995, 8.5), (7.9, 8.5)])
def test_a_phase_shifts_a_periodic_task(monkeypatch, now_s, due_s) -> None:
    async def delay_s() -> float:
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
        return aligned_delay_s(2, phase_s=0.5)

    assert now_s + asyncio.run(delay_s()) == pytest.approx(due_s)


def test_an_error_of_the_work_is_raised_as_it_is() -> None:
    async def fail() -> None:
        raise KeyError("key") from OSError()

    with pytest.raises(KeyError) as raised:
        asyncio.run(run_until(asyncio.Event().wait(), fail()))
    assert isinstance(raised.value.__cause__, OSError)


def test_an_abandoned_handshake_is_not_logged_but_a_lost_bug_is(caplog) -> None:
    async def fail() -> None:
        raise ConnectionResetError("in a task")

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(report_loop_error)
        loop.create_future().set_exception(ssl.SSLError("handshake"))
        loop.create_future().set_exception(KeyError("bug"))
        await asyncio.wait([loop.create_task(fail())])

    asyncio.run(main())
    gc.collect()
    assert {record.exc_info[0] for record in caplog.records} == {KeyError, ConnectionResetError}


def test_a_write_of_uvloop_to_a_closed_socket_is_not_logged(caplog) -> None:
    async def main() -> None:
        loop, (near, far) = asyncio.get_running_loop(), socket.socketpair()
        with far:
            _reader, writer = await asyncio.open_connection(sock=near)
            writer.close()
            await writer.wait_closed()
        with pytest.raises(RuntimeError) as closed:
            writer.write(b"late")
        for error in closed.value, RuntimeError("bug"):
            context = {"message": "fatal", "exception": error, "transport": writer.transport}
            report_loop_error(loop, context)

    uvloop.run(main())
    assert [str(record.exc_info[1]) for record in caplog.records] == ["bug"]


def test_a_child_that_swallows_its_cancellation_is_named_and_ended(monkeypatch, caplog) -> None:
    monkeypatch.setattr("coeld.agent.support.tasks.CANCEL_AGAIN_S", 0.01)
    started = asyncio.Event()

    async def child() -> None:
        started.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        await asyncio.Future()

    async def parent() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(child(), name="stubborn")

    async def main() -> bool:
        task = asyncio.create_task(parent())
        await started.wait()
        await cancel_and_wait([task])
        return task.cancelled()

    assert asyncio.run(main())
    assert "stubborn" in caplog.text
