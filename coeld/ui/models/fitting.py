"""Predicts how models fit this device and its swarm, for `coeld model list` and `coeld run`."""

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from coeld.errors import CoeldError, UnsupportedModel
from coeld.importing.sources.catalogue import CatalogueEntry
from coeld.planning.fit import catalogue_demand, named_fit
from coeld.planning.fleet import Machine, swarm_machines
from coeld.settings.config import Config
from coeld.sizing.facts import UNSHARED
from coeld.ui.device_speed import this_machine
from coeld.ui.render.plan_summary import smaller_text
from coeld.units import size_text
from coeld.wire.status import DaemonStatus


class Hardware(NamedTuple):
    """Holds the daemon's figures, or else a measurement of this device."""

    device: Machine
    swarm: tuple[Machine, ...]
    """This is empty unless there are other devices."""
    requantize: bool


def hardware(config: Config, status: DaemonStatus | None) -> Hardware:
    swarm = tuple[Machine, ...]()
    if status:
        with suppress(CoeldError):
            swarm = swarm_machines(status, needs_engine=False)  # also without a model
    own = [replace(m, cores=UNSHARED) for m in swarm if status and m.node == status.node.me]
    members = status.node.members if status else []
    return Hardware(
        own[0] if own else this_machine(config),
        swarm if len(swarm) > len(own) else (),
        config.memory.narrow and not any(member.requantize_off for member in members),
    )


def size_warnings(entry: CatalogueEntry, config: Config, status: DaemonStatus | None) -> list[str]:
    """Return what to say before a chat model is installed that does not fit in memory."""
    try:
        demand = catalogue_demand(entry)
    except UnsupportedModel:  # the import judges a type that cannot be planned
        return []
    device, swarm, requantize = hardware(config, status)
    found = named_fit(entry.typed_name, demand, swarm or [device], requantize)
    if found["fits"]:
        return []
    effect = "experts will be read from disk, which is slower"
    problem = (
        f"{entry.typed_name} needs {size_text(found['missing_bytes'])} more memory than this "
        f"{'swarm' if swarm else 'device'} has: "
    ) + (effect if found["offloading"] else "it cannot run")
    if smaller := found["smaller"]:
        advice = f"To take it instead, press Ctrl-C and run: coeld run {smaller['name']}"
        return [problem, f"{smaller_text(smaller)} {advice}"]
    return [f"{problem}. `coeld model list` shows what fits"]
