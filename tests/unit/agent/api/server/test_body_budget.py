"""Request bodies share one memory budget: they wait for it, or are refused with Retry-After."""

import asyncio
import base64
import contextlib
import gc
import json
import weakref
from collections.abc import AsyncIterator, Callable
from functools import partial
from random import Random
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette

from coeld.agent.api.answering import Answering
from coeld.agent.api.failures import failure
from coeld.agent.api.openai.answer import Completions
from coeld.agent.api.server import body_budget
from coeld.agent.api.server.body_budget import Budget
from coeld.agent.catalogue.image_limits import ImageLimits
from coeld.errors import CoeldError, Overloaded
from coeld.settings.engine import EngineSettings
from coeld.wire.demand import Installed, Release
from coeld.wire.requests import Admitted, AnswerEvent
from lab.sizes import sized
from lab.waiting import until_async
from tests.harness.api_answers import Models
from tests.harness.api_server import served


@pytest.mark.parametrize("seed", range(sized(4, 20)))
def test_random_requests_all_get_their_turn_within_the_budget(seed: int) -> None:
    rng, budget, held = Random(seed), Budget(100), {}
    growing = seed % 2

    async def request(number: int) -> None:
        for size in sorted(rng.choices(range(1, 120), k=3 if growing else 1)):
            await budget.reserve(number, size)
            held[number] = min(size, 75)
            assert sum(held.values()) <= (175 if growing else 100), seed
            for _ in range(rng.randrange(4)):
                await asyncio.sleep(0)
        del held[number]
        budget.release(number)

    async def main() -> None:
        async with asyncio.timeout(20), asyncio.TaskGroup() as group:
            for number in range(30):
                group.create_task(request(number))

    asyncio.run(main())


def test_a_full_queue_refuses_at_once_and_small_requests_pass_it() -> None:
    async def main() -> None:
        budget, last = Budget(100), body_budget.WAITING_MAX + 1
        await budget.reserve(0, 1000)
        waiting = [asyncio.create_task(budget.reserve(n, 50)) for n in range(1, last)]
        await asyncio.sleep(0)
        with pytest.raises(Overloaded):
            await asyncio.wait_for(budget.reserve(last, 50), 20)
        await budget.reserve(last + 1, 25)
        waiting[0].cancel()
        await asyncio.wait(waiting[:1])
        budget.release(0)
        done, _ = await asyncio.wait(waiting[1:], return_when=asyncio.FIRST_COMPLETED)
        assert done == {waiting[1]}

    asyncio.run(main())


def test_what_a_failed_request_leaves_is_freed_with_its_reservation() -> None:
    budget, error = Budget(10**9), Overloaded("It failed.")
    error.__context__, left = error, weakref.ref(error)
    asyncio.run(budget.reserve(0, body_budget.COLLECT_BYTES))
    gc.collect()  # it is old now, like the objects of a request that has waited
    del error
    budget.release(0)
    assert left() is None


class Endless(Models):
    """Admits every request, and answers until its client leaves."""

    image_limits = ImageLimits(None, EngineSettings(image_pixels_max=400_000))

    async def find_chat(self, _: str) -> Installed:
        return Installed("tiny", Release(1, "5e" * 32), can_see=True)

    async def generate(self, *_: Any) -> AsyncIterator[AnswerEvent]:
        yield Admitted(1)
        await asyncio.Event().wait()


Post = Callable[[Any], Any]


@contextlib.asynccontextmanager
async def serving(monkeypatch: pytest.MonkeyPatch, budget: Budget) -> AsyncIterator[Post]:
    """Yields a function that sends a body to a real server, and returns the open response."""
    monkeypatch.setattr(body_budget, "budget", lambda: budget)
    route = Answering(Endless(), Endless()).at("/", partial(Completions, "chat"))
    app = Starlette(routes=[route], exception_handlers={CoeldError: lambda _, exc: failure(exc)})
    async with served(app) as (host, port), httpx.AsyncClient(timeout=None, verify=False) as client:
        url = f"http://{host}:{port}/"
        yield lambda body: client.send(client.build_request("POST", url, content=body), stream=True)


def chat(*image_bytes: int) -> bytes:
    urls = ["data:;base64," + base64.b64encode(bytes(size)).decode() for size in image_bytes]
    parts = [{"type": "image_url", "image_url": url} for url in urls] or "hi"
    return json.dumps({"messages": [{"role": "user", "content": parts}], "stream": True}).encode()


async def chunked(body: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(body), 100_000):
        yield body[start : start + 100_000]


@pytest.mark.parametrize(
    "second",
    [partial(chat, 1_000_000), lambda: chunked(chat(1_000_000)), partial(chat, 9, 9, 9)],
    ids=["large", "of unknown length", "small files"],
)
def test_a_request_waits_until_the_answer_before_it_ends(
    monkeypatch: pytest.MonkeyPatch, second: Callable[[], Any]
) -> None:
    async def main() -> None:
        budget = Budget(12_000_000)
        async with serving(monkeypatch, budget) as post:
            first = await post(chat(1_000_000))
            waiting = asyncio.create_task(post(second()))
            await until_async(lambda: budget._waiting)
            assert (await post(chat())).status_code == 200
            assert not waiting.done()
            await first.aclose()
            assert (await waiting).status_code == 200
            await waiting.result().aclose()
            await until_async(lambda: not budget._held)

    asyncio.run(main())


def test_a_request_that_waits_too_long_is_told_to_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body_budget, "WAIT_S", 0.01)

    async def main() -> None:
        async with serving(monkeypatch, Budget(12_000_000)) as post:
            first, second = await post(chat(1_000_000)), await post(chat(8_000_000))
            assert (first.status_code, second.status_code) == (200, 503)
            assert second.headers["retry-after"]
            assert "12 MB" in json.loads(await second.aread())["error"]["message"]

    asyncio.run(main())
