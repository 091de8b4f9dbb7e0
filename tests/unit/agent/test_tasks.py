"""Work that ends with a signal."""

import asyncio
import gc
import ssl

import pytest

from coeld.agent.tasks import report_loop_error, run_until


def test_work_that_ends_first_gives_its_result() -> None:
    assert asyncio.run(run_until(asyncio.Event().wait(), asyncio.sleep(0, "done"))) == "done"


def test_work_is_cancelled_when_the_signal_comes_first() -> None:
    assert asyncio.run(run_until(asyncio.sleep(0), asyncio.Event().wait())) is None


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
