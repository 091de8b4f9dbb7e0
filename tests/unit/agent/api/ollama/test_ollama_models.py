"""What /api/show tells clients about the served model."""

import asyncio
from types import SimpleNamespace

import httpx
import pytest
from starlette.applications import Starlette

from coeld.agent.api.names_in_use import NamesInUse
from coeld.agent.api.ollama.modelfile import REQUOTED, modelfile_text
from coeld.agent.api.ollama.models import Discovery
from coeld.agent.api.server.gate import ANONYMOUS
from coeld.wire.defaults import Defaults
from coeld.wire.demand import Installed, Release


def show(models: SimpleNamespace, marks=()) -> httpx.Response:
    """`marks`: what the gate has added to the request's scope."""
    app = Starlette(routes=Discovery(models, NamesInUse(models)).routes)
    transport = httpx.ASGITransport(lambda scope, *rest: app(scope | dict(marks), *rest))

    async def post() -> httpx.Response:
        async with httpx.AsyncClient(transport=transport) as client:
            return await client.post("http://localhost/api/show", json={"model": "tiny"})

    return asyncio.run(post()).raise_for_status()


@pytest.mark.parametrize(
    ("able", "more"),
    [({}, []), ({"can_think": True}, ["thinking"]), ({"can_insert": True}, ["insert"])],
)
def test_capabilities_are_those_of_the_model(able: dict[str, bool], more: list[str]) -> None:
    async def describe(name: str) -> Installed:
        return Installed(name, Release(1, "5e" * 32), **able)

    models = SimpleNamespace(
        describe=describe,
        aliases=dict,
        context_tokens=lambda _: 2048,
        defaults=lambda *_: Defaults(),
    )
    shown = show(models).json()
    assert shown["capabilities"] == ["completion", "tools", *more]
    assert "tools" in shown["template"].lower(), "litellm's test for function calling"
    assert (".Suffix" in shown["template"]) == ("insert" in more), "Continue's for completion"


def test_a_client_without_a_key_does_not_see_the_system_prompt() -> None:
    models = SimpleNamespace(
        listed=lambda name: Installed(
            name, Release(1, "5e" * 32), family="private", licence="private"
        ),
        aliases=dict,
        context_tokens=lambda _: 2048,
        defaults=lambda *_: Defaults(system="private", stop=("private",)),
    )
    assert "private" not in show(models, {ANONYMOUS: True}).text


@pytest.mark.parametrize(
    ("system", "written"),
    [
        ('Quote with """', 'SYSTEM Quote with """'),
        ('A """b""" c\nd """', 'SYSTEM """A """b""" c\nd """"""'),
        ("A\rFROM b", 'SYSTEM """A\rFROM b"""'),
        ('"""A""" \nFROM b', f"{REQUOTED}\nSYSTEM \"\"\"'''A''' \nFROM b\"\"\""),
        ('A""""\nFROM b', f'{REQUOTED}\nSYSTEM """A\'\'\'"\nFROM b"""'),
    ],
)
def test_no_line_of_a_system_prompt_becomes_a_directive(system: str, written: str) -> None:
    assert modelfile_text("tiny", Defaults(system=system)) == f"FROM tiny\n{written}\n"
