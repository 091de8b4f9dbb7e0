"""Work that ends with a signal."""

import asyncio

import pytest

from coeld.agent.tasks import run_until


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
