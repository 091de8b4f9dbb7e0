"""`coeld model` adds, lists, aliases and removes the models of this device."""

import argparse
import shlex
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from coeld.agent.shared_state.alias_file import (
    add_aliases,
    read_aliases,
    rejected_edit,
    set_own_defaults,
)
from coeld.errors import CoeldError
from coeld.host.daemon_client import STATUS_S, daemon_status, delete, get_json
from coeld.importing.install import PARTS, usable_source
from coeld.importing.install_options import InstallOptions
from coeld.importing.own_template import OwnTemplate, read_own_template
from coeld.importing.sources.names import alias_name, find_name, model_name, name_after
from coeld.store.damage import installed, needs_repair
from coeld.store.encoders import EncoderManifest, Encoders
from coeld.store.manifest import Manifest
from coeld.store.staging import remove_unfinished, unfinished
from coeld.store.store import Store
from coeld.swarm.table.aliases import (
    check_unaliased,
    next_entry,
    targets,
)
from coeld.ui.arguments import store_of, store_option
from coeld.ui.client import POLL_S, socket_of
from coeld.ui.models.install import add_download_arguments, install_with_progress
from coeld.ui.models.names import stored_name, stored_names
from coeld.ui.models.new_alias import new_alias
from coeld.ui.models.precision import (
    add_precision_arguments,
    check_precision_arguments,
    has_precision_arguments,
)
from coeld.ui.models.saved_prompts import deleting_prompts
from coeld.units import size_text
from coeld.wire.defaults import NO_DEFAULTS, PARAMETERS
from coeld.wire.demand import Alias
from coeld.wire.status import DaemonStatus, ModelStatus

SOURCES: Final = (
    "NAME[:TYPE] from `coeld model list`, [hf:]ORG/NAME[@REVISION][:QUANT], a Hugging Face URL, a "
    "GGUF file, a Hugging Face folder, or a model that Ollama has here"
)
RETURNS: Final = ", so this device fetches it again whenever the swarm has it open"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    store = argparse.ArgumentParser(add_help=False)
    store.add_argument(
        "--store", type=Path, metavar="DIR", help="where models are kept (`model list` says where)"
    )
    store.add_argument("--config", type=Path, metavar="FILE", help="the daemon's agent.toml")
    add = commands.add_parser("add", parents=[store], help="install a model")
    add.add_argument("model", metavar="NAME|SOURCE", help=SOURCES)
    add.add_argument(
        "--name", help="the name to install it under (default: derived from the source)"
    )
    add.add_argument(
        "--update", action="store_true",
        help="make it the next version of the model of that name; running devices switch to it",
    )  # fmt: skip
    add.add_argument(
        "--chat-template", type=Path, metavar="FILE",
        help="a Jinja chat template to use in place of the source's",
    )  # fmt: skip
    only = add.add_mutually_exclusive_group()
    for part, what in PARTS.items():
        flag, text = f"--{part.replace('_', '-')}", f"only add its {what} to the installed model"
        only.add_argument(flag, dest="part", action="store_const", const=part, help=text)
    add_download_arguments(add)
    add_precision_arguments(add)
    add.set_defaults(run=_add, socket=None)
    listing = commands.add_parser(
        "list", aliases=["ls"], parents=[store], help="show installed and known models"
    )
    listing.add_argument("--json", action="store_true", help="print one JSON object")
    listing.add_argument("--socket", type=Path, metavar="PATH", help="the daemon's unix socket")
    listing.set_defaults(run=_list)
    copy = commands.add_parser(
        "cp", parents=[store], help="give a model a second name, with optional defaults"
    )
    copy.add_argument("name", metavar="NAME")
    copy.add_argument("alias", metavar="ALIAS", help="the alias, which works on every device")
    copy.add_argument(
        "--fallback", action="append", default=[], metavar="NAME",
        help="answers while the running devices cannot hold the model (repeatable, best first)",
    )  # fmt: skip
    copy.add_argument("--system", metavar="TEXT", help="the system prompt of requests without one")
    copy.add_argument(
        "--set", type=_parameter, action="append", default=[], metavar="KEY=VALUE",
        help=f"a request default (repeatable); KEY= clears it. Keys: {', '.join(PARAMETERS)}",
    )  # fmt: skip
    copy.set_defaults(run=_copy, socket=None)
    remove = commands.add_parser(
        "rm", aliases=["remove"], parents=[store], help="remove a model or an alias"
    )
    remove.add_argument("name", metavar="NAME")
    remove.add_argument(
        "--unfinished", action="store_true", help="only what an interrupted `add` has left"
    )
    how = remove.add_mutually_exclusive_group()
    how.add_argument(
        "--force", action="store_true", help="even if it has an alias, or is the swarm's last copy"
    )
    how.add_argument(
        "--everywhere", action="store_true", help="from all members, also those that are away"
    )
    remove.add_argument("--socket", type=Path, metavar="PATH", help="the daemon's unix socket")
    remove.set_defaults(run=_remove)


def _add(args: argparse.Namespace) -> None:
    check_precision_arguments(args)
    template = read_own_template(args.chat_template) if args.chat_template else None
    store = store_of(args, to_change=True)
    source = usable_source(args.model, lambda line: print(line, file=sys.stderr), template)
    start = time.monotonic()
    name = model_name(args.name) if args.name else name_after(source.label)
    as_it_is = source.entry and not (
        args.name or args.update or args.part or template or has_precision_arguments(args)
    )
    damaged = not args.part and needs_repair(store, name)
    manifest = installed(store, name) if as_it_is else None
    if manifest is None or (damaged and not _swarm_repairs(args, store, manifest)):
        manifest = install_with_progress(
            store, source, name, _options(args, damaged, template), args, args.report
        )
    if isinstance(manifest, EncoderManifest):
        _report_encoder(store, manifest, time.monotonic() - start)
    else:
        _report(store, manifest, time.monotonic() - start)
        _suggest(store, manifest, store_option(args, store))


def _suggest(store: Store, manifest: Manifest, where: str) -> None:
    """Names only commands that will work."""
    from coeld.store.chat_template import obstacle_of  # jinja2

    name = manifest.name
    if obstacle := obstacle_of(manifest, store):
        print(f"{name} {obstacle}\ntry: coeld bench {name}{where}")
    else:
        print(f"try: coeld bench {name}{where}\nor: coeld run {name}{where}")


def _options(
    args: argparse.Namespace, damaged: bool, template: OwnTemplate | None
) -> InstallOptions:
    return InstallOptions(
        update=args.update,
        damaged=damaged,
        part=args.part,
        bits=args.bits,
        trunk_bits=args.trunk_bits,
        slices=args.slices,
        budget_bytes=args.budget,
        calibration_text=args.calibrate,
        chat_template=template,
    )


def _swarm_repairs(
    args: argparse.Namespace, store: Store, manifest: Manifest | EncoderManifest
) -> bool:
    """Returns whether other devices have this chat model. A device often holds only a part of
    one."""
    row = _daemons_rows(args, store).get(manifest.name)
    devices = row.devices if row else []
    if isinstance(manifest, EncoderManifest) or len(devices) < 2:
        return False
    print(
        f"{manifest.name} is incomplete here: the daemon fetches what it needs from other devices. "
        "To download it again instead, add --update.",
        file=sys.stderr,
    )
    return True


def _report(store: Store, manifest: Manifest, seconds: float) -> None:
    shape, size = manifest.shape, sum(ref.bytes for ref in manifest.blobs())
    cut = f" in {shape.slices} slices each" if shape.slices > 1 else ""
    cut += f" in {shape.stripes} stripes each" if shape.stripes > 1 else ""
    experts = "" if shape.top_k == shape.experts else f" of {shape.routed} experts{cut}"
    parts = "".join(f", with a {what}" for part, what in PARTS.items() if getattr(manifest, part))
    if manifest.version > 1:
        print(f"version {manifest.version}: running devices switch to it, see coeld status")
    print(
        f"{manifest.name}: {size_text(size)} in {store.root}, "
        f"{shape.layers} layers{experts}{parts}, {seconds:.1f} s"
    )


def _report_encoder(store: Store, manifest: EncoderManifest, seconds: float) -> None:
    what, routes = f"{manifest.dimensions} dimensions", "/v1/embeddings or /api/embed"
    if manifest.kind == "reranker":
        what, routes = "a reranker", "/v1/rerank"
    print(
        f"{manifest.name}: {size_text(manifest.bytes)} in {store.root}, {what}, up to "
        f"{manifest.tokens_max} tokens, {seconds:.1f} s\n"
        f'use "model": "{manifest.name}" with {routes}'
    )


def _list(args: argparse.Namespace) -> None:
    from coeld.ui.models.listing import list_models  # imports the planner

    store = store_of(args)
    _warn_of_rejected_edit(store)
    list_models(store, args)


def _warn_of_rejected_edit(store: Store) -> None:
    if rejection := rejected_edit(store):
        print(f"coeld: {rejection}", file=sys.stderr)


def _parameter(text: str) -> tuple[str, Any]:
    key, equals, value = text.partition("=")
    if not equals or key not in PARAMETERS:
        raise argparse.ArgumentTypeError(f"write KEY=VALUE, with one of {', '.join(PARAMETERS)}")
    if key != "stop":
        for number in (int, float):
            with suppress(ValueError):
                return key, number(value)
    return key, value or None


def _changed_defaults(args: argparse.Namespace) -> dict[str, Any]:
    changes = dict(args.set)
    if "stop" in changes:
        changes["stop"] = [value for key, value in args.set if key == "stop" and value]
    return changes if args.system is None else changes | {"system": args.system}


def _copy(args: argparse.Namespace) -> None:
    store = store_of(args, to_change=True)
    rows, changes = _daemons_rows(args, store), _changed_defaults(args)
    alias = new_alias(store, rows, args.alias, [args.name, *args.fallback], changes)
    add_aliases(store, [alias])
    if rows:
        with suppress(
            CoeldError
        ):  # listing makes the daemon scan its store before the next request
            get_json(socket_of(args), "/v1/models", STATUS_S)
    shown, given = alias.label or alias.name, alias.defaults.given()
    if alias.name != alias.target:
        print(f"{shown} is now a second name for {', with the fallback '.join(alias.targets)}")
    if changes or given:
        print(f"defaults of {shown}: {', '.join(given) or 'none'}")


def _remove(args: argparse.Namespace) -> None:
    if args.everywhere:
        _remove_everywhere(args)
        return
    store, alias = store_of(args, to_change=True), alias_name(args.name)
    aliases = targets(read_aliases(store), {*stored_names(store), *_daemons_rows(args, store)})
    if alias in aliases and not args.unfinished:
        add_aliases(store, [next_entry(read_aliases(store), alias, "")])
        print(f"removed the alias {alias}; {aliases[alias]} stays")
    else:
        entries = [each for each in read_aliases(store) if each.name in aliases]
        _remove_model(args, store, [] if args.force or args.unfinished else entries)


def _remove_everywhere(args: argparse.Namespace) -> None:
    if args.unfinished:
        args.wrong("--unfinished concerns only this device: leave --everywhere out")
    delete(socket_of(args), "/api/delete", {"model": args.name})
    print(f"removed {args.name} from the swarm; members that are away delete it when they return")


def _remove_model(args: argparse.Namespace, store: Store, aliases: list[Alias]) -> None:
    from coeld.ui.models.last_copy import checked_copies  # it imports asyncio, which is slow

    remains = unfinished(store)
    args.name = find_name(args.name, remains) or stored_name(store, args.name)
    check_unaliased(args.name, aliases, ", or add --force")
    kept = Encoders(store) if args.name in Encoders(store).names() else store
    is_installed = not args.unfinished and args.name in kept.names()
    copies = checked_copies(args, store, _daemons_status(args, store)) if is_installed else None
    if args.unfinished or args.name in remains:
        remove_unfinished(store, args.name)
        print(f"removed the unfinished import of {args.name} ({size_text(remains[args.name])})")
        if not is_installed:
            return
    if _is_answering(args, store):
        print(f"waiting for the answers of {args.name} to end", file=sys.stderr, flush=True)
        while _is_answering(args, store):
            time.sleep(POLL_S)
        copies = checked_copies(args, store, _daemons_status(args, store))
    row = _daemons_rows(args, store).get(args.name)
    is_listed_elsewhere = len(row.devices) > 1 if row else copies is not None
    if isinstance(kept, Encoders):
        kept.decline(args.name)
    with deleting_prompts(args, store, args.name):
        kept.remove(args.name)
    if not is_listed_elsewhere:
        set_own_defaults(store, args.name, NO_DEFAULTS)
    print(f"removed {args.name} from {store.root}")
    if row and is_listed_elsewhere:
        returns = "" if isinstance(kept, Encoders) else RETURNS
        words = "coeld", "model", "rm", args.name, "--everywhere", *_daemon_option(args)
        is_whole = copies and copies.is_complete_elsewhere
        left = f"still have it{returns}" if is_whole else "list it, but may lack some of its files"
        print(f"Other devices {left}. To remove it from all:", file=sys.stderr)
        print(f"    {shlex.join(words)}", file=sys.stderr)


def _daemon_option(args: argparse.Namespace) -> list[str]:
    """Returns the option by which a suggested command reaches the same daemon."""
    if args.socket:
        return ["--socket", str(args.socket)]
    return ["--config", str(args.config)] if args.config else []


def _is_answering(args: argparse.Namespace, store: Store) -> bool:
    """Returns whether this store's daemon runs requests for the model, which may read it from
    disk."""
    row = _daemons_rows(args, store).get(args.name)
    return bool(row and row.running)


def _daemons_rows(args: argparse.Namespace, store: Store) -> dict[str, ModelStatus]:
    """Return what this store's daemon says about each model; nothing if none runs."""
    status = _daemons_status(args, store)
    return {row.name: row for row in status.models} if status else {}


def _daemons_status(args: argparse.Namespace, store: Store) -> DaemonStatus | None:
    with suppress(CoeldError):
        status = daemon_status(socket_of(args))
        if status and Path(status.agent.store_dir).resolve() == store.root.resolve():
            return status
    return None
