"""A reading travels from one device's sensors to `coeld status` and `coeld gossip` on another."""

import asyncio
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from coeld.agent.bus.feed import GossipFeed
from coeld.agent.support.node_watch import NodeWatch
from coeld.host.sensors import Sensors
from coeld.sizing.readings import Readings
from coeld.swarm.events import ResourcesSampled
from coeld.swarm.node_status import describe
from coeld.swarm.perception.thresholds import with_resources
from coeld.ui.render.gossip import GossipView
from coeld.ui.render.overview import overview
from coeld.wire.records import DeviceRecord, read_record
from coeld.wire.status_gossip import AnyGossipLine
from lab.simulation.fleets import granite, spec, started
from tests.harness.sensor_sources import tree
from tests.harness.swarm_status import judged, member, swarm, typed

PRESSED = Readings(memory_pressure_percent=7)


def status_lines(*readings: Readings) -> list[str]:
    members = (
        member(number, name=f"pi{number}", readings=msgspec.to_builtins(each))
        for number, each in enumerate(readings)
    )
    return overview(typed(judged(swarm(*members), 0)), 0).splitlines()


def test_memory_pressure_is_reported_only_by_a_kernel_that_measures_it(tmp_path: Path) -> None:
    tree(tmp_path, {"proc/meminfo": "MemTotal: 8000000 kB\nMemAvailable: 5000000 kB\n"})
    sensors = Sensors(0, 0, tmp_path, tmp_path)
    assert sensors.sample().readings.memory_pressure_percent is None
    tree(tmp_path, {"proc/pressure/memory": "full avg10=0.00 avg60=7.20 avg300=0.00 total=1\n"})
    assert sensors.sample().readings.memory_pressure_percent == 7


def test_readings_reach_the_status_and_the_gossip_of_another_member() -> None:
    world = started(0, granite(), [spec(granite(), 1.2)] * 2)
    sender, receiver = world.up()
    world.feed(sender, ResourcesSampled(replace(sender.spec.resources(), readings=PRESSED)))
    world.run(5)
    shown = {one.node: one.readings for one in describe(receiver.node.view.slots[0]).members}
    assert shown == {sender.id: PRESSED, receiver.id: Readings()}

    async def first_line() -> bytes:
        return await anext(GossipFeed(NodeWatch(receiver.node.view)).follow())

    known = msgspec.json.decode(asyncio.run(first_line()), type=AnyGossipLine)
    (line,) = (each for each in GossipView().lines(known) if " readings " in each)
    assert " ".join(line.split()[1:]) == f"{sender.id[:4]} readings memory pressure 7 %"


def test_resident_memory_is_gossiped_again_only_when_it_has_moved() -> None:
    def advertised(*sizes_mb: int) -> int | None:
        record, resources = DeviceRecord("a" * 16, 1, 1), spec(granite(), 1.2).resources()
        for size_mb in sizes_mb:
            fresh = replace(resources, readings=Readings(resident_mb=size_mb))
            record = with_resources(record, fresh, fresh.memory_budget_bytes)
        return record.readings.resident_mb

    assert (advertised(100, 108, 92), advertised(100, 108, 109)) == (100, 109)
    assert (advertised(4000, 4120, 3880), advertised(4000, 3879)) == (4000, 3879)
    lines = status_lines(Readings(), Readings(resident_mb=1711))
    assert "resident memory: pi1 1,711 MB, pi0 not reported" in lines


def test_a_member_on_the_baseline_is_shown_as_not_reported() -> None:
    fields = msgspec.msgpack.decode(DeviceRecord("a" * 16, 1, 1, readings=PRESSED).data)
    older = fields[: DeviceRecord.__struct_fields__.index("readings")]
    readings = read_record(msgspec.msgpack.encode(older)).readings
    lines = status_lines(readings, Readings(memory_pressure_percent=0), PRESSED)
    assert "memory pressure: pi2 7 %, pi0 not reported, pi1 0 %" in lines


def test_status_leaves_out_a_reading_that_is_nowhere_above_0() -> None:
    assert "pressure" not in "".join(status_lines(Readings(), Readings(memory_pressure_percent=0)))


def test_unknown_readings_are_ignored_and_impossible_ones_are_refused() -> None:
    def with_readings(**readings: float) -> bytes:
        fields = msgspec.msgpack.decode(DeviceRecord("a" * 16, 1, 1).data)
        fields[DeviceRecord.__struct_fields__.index("readings")] = readings
        return msgspec.msgpack.encode(fields)

    newer = with_readings(memory_pressure_percent=7, of_a_later_release=1)
    assert (read_record(newer).readings, read_record(newer).data) == (PRESSED, newer)
    for value in -1, 0.5, 1 << 53:
        with pytest.raises(ValueError, match="memory_pressure_percent"):
            read_record(with_readings(memory_pressure_percent=value))
