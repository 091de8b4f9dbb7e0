"""Whatever a device accepts in its settings, the others accept, and an ignored one is named."""

import asyncio

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import to_builtins

from coeld.errors import ConfigError
from coeld.ids import NodeId
from coeld.settings.config import parse
from coeld.settings.network import split_address
from coeld.settings.toml_text import Override
from coeld.wire.messages import Delta, decode, encode
from coeld.wire.records import LEVEL, DeviceRecord
from tests.fakes.bus import WAIT_S, Station
from tests.harness.swarm_status import judged, member, swarm

NODE = NodeId("a" * 16)


def is_accepted(**fields: object) -> bool:
    record = DeviceRecord(NODE, 1, 1, **fields)
    return decode(encode(Delta("test", NODE, 1, (record,)))).records == (record,)


def configured(**values: object):
    overrides = {key.replace("_", ".", 1): Override(value, "") for key, value in values.items()}
    return parse("", overrides=overrides)


@given(st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=64))
@example("\U0001fae9")  # an emoji that is newer than Python 3.11
def test_every_name_is_accepted_by_the_others(name: str) -> None:
    assert is_accepted(name=configured(device_name=name).device.name)


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("Living\xa0room", "Living room"),
        ("居間\u3000Pi", "居間 Pi"),
        ("pi\x1b[31m\n", "pi [31m"),
        ("👩\u200d🍳", "👩\u200d🍳"),
    ],
)
def test_a_name_loses_only_what_cannot_be_shown_or_typed(typed: str, shown: str) -> None:
    assert configured(device_name=typed).device.name == shown


@given(st.text(max_size=8))
@example("küche.local")
@example("fe80::1%é")
@example("my pi")
def test_an_address_is_refused_here_or_accepted_by_the_others(host: str) -> None:
    for settings in {"network_host": host}, {"network_announce": [host]}:
        try:
            network = configured(network_allow_unencrypted=True, **settings).network
        except ConfigError:
            continue
        addresses = tuple(split_address("", each) for each in network.announce)
        assert is_accepted(host=network.host, addresses=addresses)


def test_a_device_is_named_until_its_record_is_accepted() -> None:
    async def tell(one: Station, two: Station, name: str, is_ignored: bool) -> None:
        delta = Delta("test", one.node, 1, (DeviceRecord(one.node, 1, 1, name, level=LEVEL),))
        async with asyncio.timeout(WAIT_S):
            while (one.node in two.bus.status().ignored) != is_ignored:
                one.bus.send(two.node, delta)
                await asyncio.sleep(0.02)

    async def scenario() -> None:
        async with (
            Station(1).on_air() as one,
            Station(2, seeds=(("127.0.0.1", one.bus.port),)).on_air() as two,
        ):
            await tell(one, two, "\x1b", is_ignored=True)
            status = swarm(member(1, node=one.node, name=""), member(2))
            status["bus"]["ignored"] = to_builtins(two.bus.status())["ignored"]
            verdict = judged(status)["verdict"]
            assert (verdict["state"], one.node in verdict["summary"]) == ("degraded", True)
            assert "a name is not printable" in verdict["advice"]
            await tell(one, two, "attic", is_ignored=False)

    asyncio.run(scenario())
