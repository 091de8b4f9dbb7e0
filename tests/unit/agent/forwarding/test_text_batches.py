"""Requests that share a batch get what each would get alone."""

import asyncio
from random import Random

import pytest

from coeld.agent.engine_link.embedding_client import EncoderRequest
from coeld.agent.forwarding.text_batches import TextBatches
from coeld.agent.forwarding.window import RequestWindow
from coeld.errors import BadRequest
from coeld.wire.fair_queue import Ticket
from coeld.wire.requests import Embedded


def alone(order: EncoderRequest) -> Embedded | str:
    """Return the vectors, or the field that an error names."""
    numbers = [*map(int, order.texts)]
    if 0 in numbers:
        return f"input[{numbers.index(0)}]"
    cut = tuple(at for at, number in enumerate(numbers) if number % 3 == 0)
    return Embedded([[number, len(order.query)] for number in numbers], numbers, cut)


@pytest.mark.parametrize("seed", range(3))
def test_errors_and_cancellations_affect_only_their_own_request(seed: int) -> None:
    rng, batches, window, calls = Random(seed), TextBatches(), RequestWindow(), []

    async def run(order: EncoderRequest) -> Embedded:
        calls.append(order)
        await asyncio.sleep(0)
        if isinstance(found := alone(order), str):
            raise BadRequest("bad", found)
        return found

    async def ask(number: int) -> None:
        texts = [str(rng.randrange(80)) for _ in range(rng.randint(1, 2))]
        order = EncoderRequest("m", texts, query="q" * (number // 50))
        try:
            found = await batches.embed(order, Ticket(rng.choice("ab"), number), window, run)
        except BadRequest as error:
            found = error.param
        assert found == alone(order)

    async def main() -> None:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            for task in rng.sample([group.create_task(ask(n)) for n in range(300)], 10):
                await asyncio.sleep(0)
                task.cancel()

    asyncio.run(main())
    assert len(calls) < 150
    assert not window.waiting
