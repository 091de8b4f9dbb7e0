"""`coeld plan` predicts whether a model fits some devices, its speed, and what limits it.

It reads only sizes, never weights. With --swarm the devices are those of the running swarm, with
the memory, speeds and links that they published. An unmeasured link counts as gigabit Ethernet.
"""

import argparse
import json
import sys
from dataclasses import replace
from pathlib import Path

from msgspec.structs import astuple

from coeld.errors import ConfigError, UnsupportedModel
from coeld.host.daemon_client import get_status
from coeld.importing.sources.catalogue import catalogue, lookup
from coeld.importing.sources.hub_reference import is_hub_reference
from coeld.planning import quants
from coeld.planning.fit import catalogue_demand, devices_needed
from coeld.planning.fleet import read_fleet, swarm_machines
from coeld.planning.forecast import Workload, choose_width, forecast
from coeld.planning.shape import ShapeFile, find_demand
from coeld.sizing.facts import ModelDemand
from coeld.sizing.kv_bits import chosen_kv_bits
from coeld.ui.arguments import add_kv_bits_option, integer_in_range, store_of
from coeld.ui.client import add_socket_options, socket_of
from coeld.ui.models.names import stored_name
from coeld.ui.render.plan_tables import as_json, show, show_known
from coeld.wire.status import DaemonStatus
from coeld.wire.workload import USERS_MAX, WorkloadSummary


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = "Predict how a model runs on devices, from its sizes and their speeds."
    parser.add_argument(
        "--model", metavar="NAME|SHAPE", help="an installed model, a known shape, a shape.toml, "
        "a folder with a config.json, or hf:ORG/NAME",
    )  # fmt: skip
    where = parser.add_mutually_exclusive_group()
    where.add_argument(
        "--devices", metavar="FLEET", help="a fleet.toml, or a line such as 4xraspberry-pi-5,n100"
    )
    where.add_argument("--swarm", action="store_true", help="the devices of the running swarm")
    add_socket_options(parser)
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
        help="plan a GGUF file of this type instead of --bits: Q4_K_M, UD-Q4_K_XL, Q8_0, ...",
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
    parser.add_argument("--split", action="store_true", help="allow pipeline parallelism")
    parser.add_argument(
        "--prompt-tokens",
        type=integer_in_range(),
        default=128,
        metavar="N",
        help="default: %(default)s",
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
    parser.add_argument("--list", action="store_true", help="show known shapes and profiles")
    parser.add_argument("--store", type=Path, metavar="DIR", help="where models are kept")
    parser.add_argument(
        "--verbose", action="store_true", help="also show the tables, as piped output does"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")


def _quant(text: str) -> str:
    if quants.tensor_type(text.upper()) is None:
        raise argparse.ArgumentTypeError(
            f"invalid choice: {text!r} (choose from {', '.join(quants.TYPES)}; K types also with "
            "_S, _M, _L or _XL, and UD- before them)"
        )
    return text.upper()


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
    if arguments.budget_mb:
        budget_bytes = arguments.budget_mb * 1_000_000
        machines = tuple(replace(machine, budget_bytes=budget_bytes) for machine in machines)
    found = _find(arguments.model or _running(status), arguments)
    context, trunk_bits = arguments.context_tokens, arguments.trunk_bits
    shape = bits = None
    if isinstance(found, ShapeFile) and arguments.quant:
        shape, bits = found, quants.bits(arguments.quant)
        found = _quantized(found, arguments.quant, arguments.slices)
    elif isinstance(found, ShapeFile):
        shape, bits = found, arguments.bits or choose_width(found, machines, context, trunk_bits)
        found = found.demand(bits, trunk_bits, arguments.slices)
    if status and any(member.requantize_off for member in status.node.members):
        found = replace(found, requantized_lot_bytes=0)
    found = replace(found, kv_bits=chosen_kv_bits(arguments.kv_bits, found.kv_bits))
    spans = status is None or status.agent.spans
    usage = Workload(arguments.prompt_tokens, context, arguments.split, spans)
    if status and status.node.model and status.node.model.hash == found.model:
        routes = status.node.routes
        summary = WorkloadSummary(*astuple(routes.workload)) if routes.workload else usage.summary
        usage = replace(usage, miss_exponent=routes.miss_exponent, summary=summary)
    if arguments.users:
        usage = replace(usage, summary=usage.summary._replace(users=arguments.users))
    plan = forecast(found, machines, usage)
    largest = max(machines, key=lambda machine: machine.budget_bytes)
    needed = devices_needed(found, largest, context)
    if arguments.json:
        report = as_json(plan, shape, bits, arguments.quant) | {"devices_needed": needed}
        print(json.dumps(report, indent=1))
    else:
        tables = arguments.verbose or not sys.stdout.isatty()
        show(plan, shape, bits, arguments.quant, needed, tables)
    return 0 if plan.fits else 3


def _quantized(shape: ShapeFile, quant: str, slices: int | None) -> ModelDemand:
    """If the shape cannot have that type, the error names the one that the catalogue installs."""
    try:
        return quants.demand(shape, quant, slices)
    except UnsupportedModel as error:
        entry = next((each for each in catalogue() if each.shape == shape.name), None)
        if entry is None or slices:
            raise
        installed = entry.source.removeprefix("hf:").partition(":")[2] or f"{entry.bits} bits"
        raise UnsupportedModel(
            f"{error} The catalogue installs it in {installed}: plan that with "
            f"--model {entry.name} and without --quant."
        ) from None


def _find(model: str, arguments: argparse.Namespace) -> ModelDemand | ShapeFile:
    """A catalogue model counts as it would be installed, unless a precision is asked for."""
    store, entry = store_of(arguments), lookup(model)
    names_shape = entry and model != entry.name and model.lower() == entry.shape.lower()
    if not (names_shape or is_hub_reference(model) or Path(model).exists()):
        name = stored_name(store, model)
        if name in store.names():
            model = name
    if model not in store.names() and entry and entry.kind != "chat":
        raise ConfigError(
            f"{model} is an embedding model or a reranker: `coeld model list` says whether it fits."
        )
    if entry is None or model in store.names() or names_shape:
        return find_demand(model, store)
    if arguments.bits or arguments.quant or arguments.slices or arguments.trunk_bits != 8:
        return find_demand(entry.shape, store)
    return catalogue_demand(entry)


def _running(status: DaemonStatus | None) -> str:
    model = status.node.model if status else None
    if not model:
        raise ConfigError("Say which model: --model NAME. `coeld plan --list` shows known shapes.")
    return model.name
