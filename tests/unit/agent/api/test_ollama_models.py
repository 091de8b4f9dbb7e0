"""What /api/show tells clients about the served model."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest
from starlette.applications import Starlette

from coeld.agent.api.ollama_models import Discovery
from coeld.common.demand import Installed, Release


@pytest.mark.parametrize("can_think", [True, False])
def test_thinking_is_a_capability_only_of_models_that_reason(can_think: bool) -> None:
    async def describe(name: str) -> Installed:
        return Installed(name, Release(1, "5e" * 32), can_think=can_think)

    models = Discovery(SimpleNamespace(describe=describe, context_tokens=lambda _: 2048))
    transport = httpx.ASGITransport(Starlette(routes=models.routes))

    async def show() -> httpx.Response:
        async with httpx.AsyncClient(transport=transport) as client:
            return await client.post("http://localhost/api/show", json={"model": "tiny"})

    assert ("thinking" in asyncio.run(show()).json()["capabilities"]) == can_think
