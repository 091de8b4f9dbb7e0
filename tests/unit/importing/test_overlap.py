"""Items are consumed side by side, and only a few exist at a time."""

from collections.abc import Iterator
from threading import Barrier

import pytest

from coeld.importing.overlap import map_overlapped

THREADS = 3


def test_threads_consume_together_and_the_producer_stays_one_item_ahead() -> None:
    together, finished = Barrier(THREADS, timeout=60), []

    def consume(item: int) -> int:
        together.wait()
        finished.append(item)
        return -item

    def items() -> Iterator[int]:
        for item in range(4 * THREADS):
            assert item - len(finished) <= THREADS
            yield item

    assert map_overlapped(consume, items(), THREADS) == [-item for item in range(4 * THREADS)]


@pytest.mark.parametrize("failing", [0, 8, 9])
def test_an_error_of_any_item_is_raised(failing: int) -> None:
    with pytest.raises(ZeroDivisionError):
        map_overlapped(lambda item: 1 / (item - failing), range(10), THREADS)
