"""`coeld plan` predicts whether a model fits some devices, its speed, and what limits it.

It reads only sizes, never weights. With --swarm the devices are those of the running swarm, with
the memory, speeds and links that they published. An unmeasured link counts as gigabit Ethernet.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import astuple

from coeld.errors import ConfigError, UnsupportedModel
from coeld.host.daemon_client import get_status
from coeld.importing.sources.catalogue import CatalogueEntry, default_of, listed_files, lookup
from coeld.importing.sources.hub_reference import is_hub_reference
from coeld.planning import quants
from coeld.planning.fit import (
    catalogue_demand,
    catalogue_shape,
    devices_needed,
    published_bytes,
    smaller_file,
)
from coeld.planning.fleet import LINKS, Machine, link_name, read_fleet, swarm_machines
from coeld.planning.forecast import Workload, choose_width, forecast
from coeld.planning.shape import ShapeFile, find_demand
from coeld.settings.config import Config, load
from coeld.sizing.facts import ModelDemand
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.ui.arguments import add_kv_bits_option, integer_in_range, store_of
from coeld.ui.client import add_socket_options, socket_of
from coeld.ui.models.names import stored_name
from coeld.ui.render.columns import printable
from coeld.ui.render.plan_tables import as_json, show, show_known
from coeld.wire.status import DaemonStatus
from coeld.wire.workload import USERS_MAX, WorkloadSummary

QUICK_DEVICES: Final = 4
"""With more devices, a plan can take many seconds."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = "Predict how a model runs on devices, from its sizes and their speeds."
    parser.add_argument(
        "--model", metavar="NAME|SHAPE", help="an installed model, a catalogue NAME[:TYPE], a "
        "known shape, a shape.toml, a folder with a config.json, or hf:ORG/NAME",
    )  # fmt: skip
    _add_device_options(parser)
    parser.add_argument(
        "--bits", type=int, choices=(8, 4, 3, 2), help="bits per expert weight; default: what fits"
    )
    parser.add_argument(
        "--trunk-bits",
        type=int,
        choices=(8, 6, 5, 4),
        default=8,
        help="bits per attention weight (default: 8)",
    )
    parser.add_argument(
        "--quant",
        type=_quant,
        metavar="TYPE",
        help="plan a GGUF file of this type instead of --bits: Q4_K_M, IQ3_XXS, UD-IQ2_M, ...",
    )
    parser.add_argument(
        "--slices",
        type=integer_in_range(),
        metavar="N",
        help="slices per expert (default: by size)",
    )
    parser.add_argument(
        "--budget-mb", type=integer_in_range(), metavar="N", help="memory.budget_mb of every device"
    )
    parser.add_argument(
        "--split",
        action="store_true",
        help="use tensor parallelism wherever it decodes faster, however little",
    )
    parser.add_argument(
        "--prompt-tokens",
        type=integer_in_range(),
        default=128,
        metavar="N",
        help="length of the prompt (default: %(default)s)",
    )
    parser.add_argument(
        "--context-tokens",
        type=integer_in_range(),
        default=2048,
        metavar="N",
        help="tokens that the KV cache must hold",
    )
    parser.add_argument(
        "--users",
        type=integer_in_range(1, USERS_MAX),
        metavar="N",
        help="requests at once (default: 1; with --swarm, as many as it has measured)",
    )
    add_kv_bits_option(parser)
    parser.add_argument("--list", action="store_true", help="show known shapes, types and devices")
    parser.add_argument("--store", type=Path, metavar="DIR", help="where models are kept")
    parser.add_argument(
        "--verbose", action="store_true", help="also show the tables, as piped output does"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")


def _add_device_options(parser: argparse.ArgumentParser) -> None:
    where = parser.add_mutually_exclusive_group()
    where.add_argument(
        "--devices",
        metavar="FLEET",
        help="a fleet.toml, or a list of devices such as 4xraspberry-pi-5,n100",
    )
    where.add_argument(
        "--swarm", action="store_true", help="plan for the devices of the running swarm"
    )
    parser.add_argument(
        "--link",
        type=_link,
        metavar="KIND",
        help=f"the link of every device: {', '.join(LINKS)} (default: as in the fleet file or as "
        "measured, else ethernet)",
    )
    add_socket_options(parser)


class _Subject(NamedTuple):
    """Holds the model that is planned, and what is known about its file."""

    demand: ModelDemand
    shape: ShapeFile | None = None
    bits: int | None = None
    quant: str | None = None
    entry: CatalogueEntry | None = None
    """This is set if the file is one of a catalogue model's."""


def _quant(text: str) -> str:
    if not quants.is_known(text.upper()):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {text!r} (choose from {', '.join(quants.NAMES)})"
        )
    return text.upper()


def _link(text: str) -> str:
    if not (name := link_name(text)):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {text!r} (choose from {', '.join(LINKS)})"
        )
    return name


def run(arguments: argparse.Namespace) -> int:
    if arguments.list:
        show_known()
        return 0
    if arguments.quant and (arguments.bits or arguments.trunk_bits != 8):
        raise ConfigError(
            "--quant sets the type of all weights: leave --bits and --trunk-bits out."
        )
    status = get_status(socket_of(arguments)) if arguments.swarm else None
    if status is None and not arguments.devices:
        raise ConfigError("Say which devices: --devices FLEET, or --swarm for those that run now.")
    machines = swarm_machines(status) if status else read_fleet(arguments.devices)
    if not arguments.json:
        machines = tuple(replace(machine, name=printable(machine.name)) for machine in machines)
    if arguments.link:
        machines = tuple(replace(machine, link=arguments.link, links=()) for machine in machines)
    if arguments.budget_mb:
        budget_bytes = arguments.budget_mb * 1_000_000
        machines = tuple(replace(machine, budget_bytes=budget_bytes) for machine in machines)
    if status is None:
        _warn_of_budgets(machines)
    if len(machines) > QUICK_DEVICES and sys.stderr.isatty():
        print(f"Searching layouts for {len(machines)} devices ...", file=sys.stderr)
    name, context = arguments.model or _running(status), arguments.context_tokens
    found, shape, bits, quant, entry = _subject(name, arguments, machines)
    config = _config(arguments.config)
    ignored = _ignored_settings(status, config)
    for setting, consequence in ignored.items():
        print(f"warning: the plan ignores {setting}. {consequence}", file=sys.stderr)
    if not _may_requantize(status, config):
        found = replace(found, requantized_lot_bytes=0)
    found = replace(found, kv_bits=chosen_kv_bits(arguments.kv_bits, found.kv_bits))
    spans = status is None or status.agent.spans
    usage = Workload(arguments.prompt_tokens, context, arguments.split, spans)
    if status and status.node.model and status.node.model.hash == found.model:
        routes = status.node.routes
        summary = WorkloadSummary(*astuple(routes.workload)) if routes.workload else usage.summary
        usage = replace(
            usage,
            miss_exponent=routes.miss_exponent,
            summary=summary,
        )
    if arguments.users:
        usage = replace(usage, summary=usage.summary._replace(users=arguments.users))
    plan = forecast(found, machines, usage)
    largest = max(machines, key=lambda machine: machine.budget_bytes)
    needed = devices_needed(found, largest, context)
    smaller = None
    if entry and not plan.fits:
        smaller = smaller_file(entry, machines, usage, arguments.kv_bits)
    if arguments.json:
        report = as_json(plan, shape, bits, quant) | {"devices_needed": needed, "smaller": smaller}
        print(json.dumps(report | {"ignored_settings": [*ignored]}, indent=1))
    else:
        tables = arguments.verbose or not sys.stdout.isatty()
        show(plan, shape, bits, quant, needed, smaller, tables)
    return 0 if plan.fits else 3


def _config(path: Path | None) -> Config:
    """Devices that do not run yet are assumed to get this device's settings."""
    try:
        return load(path)
    except ConfigError as error:
        print(f"warning: the plan assumes the default settings. {error}", file=sys.stderr)
        return Config()


def _may_requantize(status: DaemonStatus | None, config: Config) -> bool:
    if status:
        return not any(member.requantize_off for member in status.node.members)
    return config.memory.narrow


def _ignored_settings(status: DaemonStatus | None, config: Config) -> dict[str, str]:
    """Maps the settings that change speed or memory, but not the plan, to what that means."""
    ignored = {}
    if status and status.engine.backend.provider == "CPU":
        ignored["engine.backend"] = (
            "The devices' speeds are measured with their back ends, but the extra memory of ONNX "
            "Runtime is not counted."
        )
    elif not status and config.engine.backend != "native":
        ignored["engine.backend"] = (
            "It predicts coeld's own kernels. ONNX Runtime is slower, and needs more memory."
        )
    if budget := config.engine.kl_budget:
        ignored["engine.kl_budget"] = (
            f"It predicts exact prompts. With a budget of {budget:g}, prefill can be faster."
        )
    return ignored


def _warn_of_budgets(machines: Sequence[Machine]) -> None:
    if short := next((m for m in machines if m.available_bytes < m.budget_bytes), None):
        print(
            f"warning: {short.name} has {short.available_bytes / 1e6:,.0f} MB available, less than "
            f"its budget of {short.budget_bytes / 1e6:,.0f} MB. The plan assumes a larger device.",
            file=sys.stderr,
        )


def _subject(model: str, arguments: argparse.Namespace, machines: Sequence[Machine]) -> _Subject:
    """A catalogue model counts as it would be installed, unless a precision is asked for."""
    store, entry = store_of(arguments), lookup(model)
    names_shape = entry and model != entry.name and model.lower() == entry.shape.lower()
    if not (names_shape or is_hub_reference(model) or Path(model).exists()):
        name = stored_name(store, model)
        if name in store.names():
            model = name
    is_installed = model in store.names()
    if entry and entry.kind != "chat" and not is_installed:
        raise ConfigError(
            f"{model} is an embedding model or a reranker: `coeld model list` says whether it fits."
        )
    has_precision = arguments.bits or arguments.quant or arguments.trunk_bits != 8
    if entry and entry.shape and (has_precision or (names_shape and not is_installed)):
        return _of_shape(catalogue_shape(entry), arguments, machines, entry)
    if entry and not is_installed:
        demand = replace(catalogue_demand(entry, arguments.slices), name=default_of(entry).name)
        return _Subject(demand, quant=entry.quant or None, entry=entry)
    found = find_demand(model, store)
    if isinstance(found, ShapeFile):
        return _of_shape(found, arguments, machines, None)
    if has_precision or arguments.slices:
        print(
            f"warning: {model} is planned as it is installed, so --quant, --bits, --trunk-bits and "
            "--slices have no effect",
            file=sys.stderr,
        )
    return _Subject(found, entry=entry)


def _of_shape(
    shape: ShapeFile,
    arguments: argparse.Namespace,
    machines: Sequence[Machine],
    entry: CatalogueEntry | None,
) -> _Subject:
    """`entry` has this shape. Its files give the sizes of their types."""
    quant, slices, trunk_bits = arguments.quant, arguments.slices, arguments.trunk_bits
    if not quant:
        bits = arguments.bits or choose_width(shape, machines, arguments.context_tokens, trunk_bits)
        return _Subject(shape.demand(bits, trunk_bits, slices), shape, bits)
    files = listed_files(entry) if entry else []
    size = next((published_bytes(file) for file in files if file.quant == quant), 0)
    try:
        demand = shape.quantized_demand(quant, slices, size)
    except UnsupportedModel as error:
        if not files or slices:
            raise
        default = files[0]
        raise UnsupportedModel(
            f"{error} The catalogue installs it in {default.quant or f'{default.bits} bits'}: plan "
            f"that with --model {default.name} and without --quant."
        ) from None
    other = files[0].with_quant(quant) if files and files[0].quant else None
    if other:
        demand = replace(demand, draft_head_bytes=other.draft_head_bytes)
    return _Subject(demand, shape, quants.nominal_bits(quant), quant, other)


def _running(status: DaemonStatus | None) -> str:
    model = status.node.model if status else None
    if not model:
        raise ConfigError("Say which model: --model NAME. `coeld plan --list` shows known shapes.")
    return model.name
