"""The agent reads only the node's view, and changes the node only through events."""

import ast
import gc
import inspect
import traceback
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass, replace
from pathlib import Path

import pytest
from msgspec import Struct
from msgspec.structs import astuple

from coeld import agent
from coeld.agent.engine_link.answer_tally import AnswerTally
from coeld.swarm.node import Node
from coeld.swarm.sim.device import Spec
from tests.harness.simulated_demand import model
from tests.harness.simulated_house import House

SOURCES = sorted(Path(agent.__path__[0]).rglob("*.py"))
CALLERS = {"assembly.py", "node_driver.py"}
ENTRANCES = {"step", "receive", "admit", "leave", "deadline", "view"}


def is_frozen(kind: type) -> bool:
    if issubclass(kind, Struct):
        return kind.__struct_config__.frozen
    return kind.__dataclass_params__.frozen if is_dataclass(kind) else issubclass(kind, tuple)


def parts_of(root: object) -> set[type]:
    """Return the classes of the mutable objects of coeld.swarm that can be reached from `root`."""
    found, seen, left = set(), set(), [root]
    while left:
        each = left.pop()
        is_ours = type(each).__module__.startswith("coeld.")
        if id(each) not in seen and (is_ours or isinstance(each, Mapping | list | tuple | set)):
            seen.add(id(each))
            left += gc.get_referents(each)
            found.add(type(each))
    return {k for k in found if k.__module__.startswith("coeld.swarm.") and not is_frozen(k)}


def frozen_copy(value: object) -> object:
    if isinstance(value, Mapping):
        return tuple((key, frozen_copy(each)) for key, each in value.items())
    if isinstance(value, Struct) and type(value).__name__.endswith("View"):
        return tuple(frozen_copy(getattr(value, name)) for name in value.__struct_fields__)
    if isinstance(value, tuple | list | set):
        return tuple(map(frozen_copy, value))
    return value


@pytest.fixture(scope="module")
def played(tmp_path_factory) -> tuple[list[Node], list[tuple]]:
    """Return the nodes of a swarm with an alias and faults, and each step's view with its content
    and with what the node held at that time."""
    models = model("large", 50), model("small", 10)
    house = House(tmp_path_factory.mktemp("house"), 0, [Spec(1200 * 10**6)] * 3, models)
    steps = []

    def observe(device, _event) -> None:
        node, view = device.node, device.node.view
        members = node.perception.membership.members.values()
        known = {
            m.node: (m.node, m.incarnation, m.status, m.suspicions, m.record, m.seq)
            for m in members
        }
        shown = (
            view.devices.present,
            {n: astuple(m) for n, m in view.devices.members.items()},
            view.models,
            view.slots,
        )
        slots = tuple(slot.view(view.devices, device.clock(house.now)) for slot in node.slots)
        held = node.perception.present(), known, node.residency.view(), slots
        steps.append((view, frozen_copy(view), shown == held))

    async def scene(_house: House) -> None:
        for fault in "engine", "link", "power":
            asked = house.member(0).ask()
            await house.disturb(fault, 1, 12)
            await asked

    house.config = replace(house.config, forget_ms=5000)
    house.observers.append(observe)
    house.play(scene, start_s=10)
    return house.nodes(), steps


def test_each_view_shows_the_node_as_it_is(played) -> None:
    assert all(is_current for _view, _content, is_current in played[1])


def test_a_view_never_changes_and_leads_to_no_part_of_the_node(played) -> None:
    assert all(frozen_copy(view) == content for view, content, _is_current in played[1])
    assert not parts_of([node.view for node in played[0]])


def nodes_of(path: Path, kind: type) -> Iterator:
    return (each for each in ast.walk(ast.parse(path.read_text())) if isinstance(each, kind))


def test_the_agent_imports_no_part_of_the_node(played) -> None:
    parts = {(kind.__module__, kind.__name__) for kind in parts_of(played[0])}
    assert {"Node", "Slot", "Perception", "Residency", "Holdings"} <= {name for _, name in parts}
    found = {
        (path.name, alias.name)
        for path in SOURCES
        for each in nodes_of(path, ast.ImportFrom)
        for alias in each.names
        if (each.module, alias.name) in parts
        or any(module == f"{each.module}.{alias.name}" for module, _ in parts)
    }
    assert found == {("assembly.py", "Node")}


def test_only_the_driver_and_the_assembly_call_the_node_and_only_at_its_entrances() -> None:
    for path in SOURCES:
        for each in nodes_of(path, ast.Attribute):
            place = f"{path}:{each.lineno}: {ast.unparse(each)}"
            assert each.attr != "core" or path.name in CALLERS, place
            if getattr(each.value, "attr", "") == "core":
                assert each.attr in ENTRANCES, place


def test_a_local_token_for_an_alias_passes_four_generators(tmp_path, monkeypatch) -> None:
    depths = set()

    def count(*_: object) -> None:
        flags = (frame.f_code.co_flags for frame, _line in traceback.walk_stack(None))
        depths.add(sum(bool(each & inspect.CO_ASYNC_GENERATOR) for each in flags))

    async def scene(house: House) -> None:
        assert await house.member(0).ask() == "small"

    monkeypatch.setattr(AnswerTally, "add", count)
    House(tmp_path, 0, [Spec(1200 * 10**6)], [model("small", 10), model("tiny", 5)]).play(scene, 10)
    assert max(depths) == 4
