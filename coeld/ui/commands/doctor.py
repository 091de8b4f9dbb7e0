"""`coeld doctor` finds what prevents answers, and names the command that helps."""

import argparse
import json
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from msgspec import to_builtins

import coeld
from coeld import state_files
from coeld.agent.repair.file_check import FileCheck
from coeld.agent.shared_state.alias_file import rejected_edit
from coeld.diagnosis import host_checks
from coeld.diagnosis.checks import RESTART, WAIT, checks, is_alone, rejected_edit_check
from coeld.diagnosis.devices import held_bytes
from coeld.diagnosis.host_tuning import suggestions, swarm_suggestions
from coeld.diagnosis.storage import FIRST_MODEL, READ_ONLY
from coeld.diagnosis.system_facts import system_facts
from coeld.errors import CoeldError
from coeld.host.adapters import connected_adapters
from coeld.host.daemon_client import get_status, post_json
from coeld.host.places import SERVICE_SOCKET, places
from coeld.settings.config import Config, chosen_file, environment_warnings, load
from coeld.settings.former_defaults import former_defaults
from coeld.store.encoders import Encoders
from coeld.store.folders import is_read_only, tree_bytes
from coeld.store.integrity.scrub import (
    abandoned_transfers,
    older_than,
    readable_models,
    remove_leftovers,
    scrub_weights,
    unused_weights,
)
from coeld.store.staging import remove_unfinished, unfinished
from coeld.store.store import SERVICE_STATE, Store
from coeld.trust import swarm_key
from coeld.ui.client import add_socket_options, socket_of
from coeld.ui.models.conflicts import conflict_checks
from coeld.ui.models.usability import usability_checks
from coeld.ui.render.overview import request_text
from coeld.ui.report import write_report
from coeld.units import size_text
from coeld.wire.status import Check

STATUS_S: Final = 10.0
"""A daemon that takes longer to report its status counts as hung."""
IN_TRANSFER_S: Final = 600.0
"""An unused file that is younger than this may belong to a running transfer."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)
    parser.add_argument(
        "--fix",
        action="store_true",
        help="restore files from their spare copies; read all weights and remove the damaged ones, "
        "to be fetched again; remove unfinished imports",
    )
    parser.add_argument(
        "--remove-unused", action="store_true", help="delete weights that belong to no model"
    )
    parser.add_argument(
        "--accept-links",
        action="store_true",
        help="first make all devices stop reporting the cables that are unplugged now",
    )
    parser.add_argument(
        "--report",
        type=Path,
        metavar="FILE",
        help="also write a file to attach to a bug report, without keys, passwords or prompts",
    )
    parser.add_argument(
        "--log", type=Path, metavar="FILE", help="the log for --report (default: the service's)"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    """Returns 1 if something needs to be done."""
    if arguments.log and not arguments.report:
        arguments.wrong("--log needs --report")
    found = []
    for check in chain(examine(arguments), suggestions(connected_adapters())):
        found.append(check)
        if not arguments.json:
            print(_text(check), flush=True)
    if arguments.json:
        print(json.dumps(to_builtins(found), indent=1))
    if arguments.report:
        write_report(arguments, map(_text, found))
        note = "It names your devices and their addresses: read it before you share it."
        print(f"Wrote {arguments.report}. {note}", file=sys.stderr)
    return int(any(check.advice for check in found))


def _text(check: Check) -> str:
    return f"{_mark(check)} {check.name}: {check.found}\n   {check.advice}".rstrip()


def _mark(check: Check) -> str:
    """Returns "ok" if all is well, ".." if waiting is enough, and "!!" if the owner has to act."""
    return {"": "ok", WAIT: ".."}.get(check.advice, "!!")


def examine(arguments: argparse.Namespace) -> Iterator[Check]:
    """Yields the checks in the order in which they depend on each other."""
    yield Check("coeld", coeld.__version__)
    yield from (Check(name, found) for name, found in system_facts().items())
    yield host_checks.python()
    yield from _kernels()
    yield from host_checks.clock()
    yield from host_checks.cipher()
    try:
        config = load(arguments.config)
        socket = socket_of(arguments)
        store = Store(places(config).store_dir)
    except CoeldError as exc:
        yield Check("configuration", "wrong", str(exc))
        return
    mistakes = [*environment_warnings(os.environ)]
    yield from (Check("configuration", "has a likely mistake", one) for one in mistakes)
    if not mistakes:
        yield Check("configuration", "valid")
    if file := chosen_file(arguments.config):
        yield from (Check("suggestion", one) for one in former_defaults(file))
    try:
        if arguments.accept_links:
            yield _accept_links(socket)
        status = get_status(socket, STATUS_S)
    except CoeldError as exc:
        of_service = socket == SERVICE_SOCKET and not config.device.state_dir
        state_dir = SERVICE_STATE if of_service else places(config).state_dir
        yield from _state(state_dir, arguments.fix, has_daemon=False)
        yield from _model(store, arguments.fix, _first_model(config, store))
        if edit := rejected_edit(store):
            yield rejected_edit_check(edit)
        yield from usability_checks(store, config.engine.context_tokens)
        yield from _unused(store, arguments.remove_unused)
        yield from conflict_checks(store, None)
        yield from host_checks.without_daemon(config, store)
        yield Check("daemon", "does not answer", str(exc))
        return
    yield from _state(Path(status.agent.state_dir), arguments.fix, has_daemon=True)
    if status.engine.model or not status.weights.fetching:
        yield from _model(Store(Path(status.agent.store_dir)), arguments.fix)
        yield from _unused(Store(Path(status.agent.store_dir)), arguments.remove_unused)
    yield from usability_checks(Store(Path(status.agent.store_dir)), config.engine.context_tokens)
    yield from conflict_checks(Store(Path(status.agent.store_dir)), status)
    yield Check("daemon", f"answers on {socket}")
    if status.versions.coeld != coeld.__version__:
        yield Check("daemon", f"has coeld {status.versions.coeld}", RESTART)
    yield from host_checks.swap(Path(f"/proc/{status.engine.pid}"))
    if fetching := status.weights.fetching:
        yield Check("fetching", fetching)
    if arguments.fix:  # the status was read before the repair discarded the edit
        status.storage.rejected_edit = rejected_edit(Store(Path(status.agent.store_dir)))
    yield from checks(status)
    yield from (Check("request", request_text(one)) for one in status.requests)
    if stats := status.engine.stats:
        yield from host_checks.suggest_kv_bits(stats.kv_bits, stats.auto_kv_bits)
    if status.engine.gpu and status.engine.gpu.state == "off":
        weights_bytes = held_bytes(status.node.this_device, status.node.model)
        yield from host_checks.suggest_gpu(config, status.sensors, weights_bytes)
    if is_alone(status):
        yield from host_checks.firewall(status.network.host or config.network.host)
    else:
        yield from swarm_suggestions(connected_adapters(), status)


def _accept_links(socket: Path) -> Check:
    """Raises CoeldError."""
    if missed := post_json(socket, "/links/accept")["missed"]:
        advice = "Run the command again, or run it there."
        return Check("links", f"not accepted on {', '.join(missed)}", advice)
    return Check("links", "accepted as they are now")


def _kernels() -> Iterator[Check]:
    try:
        from coeld.engine.model.native import library

        library()
    except ImportError as exc:
        yield Check("kernels", "missing", str(exc))


def _first_model(config: Config, store: Store) -> str:
    """Returns the advice for an empty store. A member gets its models from its swarm."""
    if os.access(places(config).state_dir / swarm_key.FILE, os.F_OK):
        return ""
    command = shlex.join(["coeld", "model", "add", FIRST_MODEL, "--store", str(store.root)])
    return f"Join a swarm that has one (`coeld join CODE`), or install one: {command}"


def _state(folder: Path, fix: bool, has_daemon: bool) -> Iterator[Check]:
    """A daemon repairs its own files, but leaves lost ones that grant access to the owner."""
    check = FileCheck(fix and not has_daemon)
    if fix:
        state_files.retire_outdated_spares(folder)
        with suppress(OSError):  # the check reports what is still lost
            check.repaired += filter(state_files.restore, (folder / n for n in state_files.ACCESS))
    check.state(folder)
    yield from _small_files(check)
    yield from _rejected(folder)


def _small_files(check: FileCheck) -> Iterator[Check]:
    for repaired in check.repaired:
        yield Check("file", f"{repaired} was damaged, and is repaired")
    for path, advice, model in check.damaged:
        problem = "damaged" if os.path.lexists(path) else "missing"
        name, found = ("model", problem) if model else ("file", f"{path} is {problem}")
        yield Check(name, found, advice)


def _rejected(*folders: Path) -> Iterator[Check]:
    for folder in folders:
        with suppress(OSError):
            for path in sorted(folder.glob(f"*{state_files.REJECTED_SUFFIX}*")):
                yield Check("file", f"{path} is a damaged or edited copy, which coeld does not use")


def _unused(store: Store, remove: bool) -> Iterator[Check]:
    try:
        if remove:
            size = remove_leftovers(store, unused_weights, IN_TRANSFER_S)
            yield Check("unused files", f"{size_text(size)} removed")
        elif size := sum(map(tree_bytes, older_than(unused_weights(store), IN_TRANSFER_S))):
            how = "unless one is missing, `coeld doctor --remove-unused` frees them"
            yield Check("unused files", f"{size_text(size)} belong to no model; {how}")
    except (CoeldError, OSError) as exc:
        if remove:
            yield Check("unused files", "not removed", str(exc))


def _model(store: Store, fix: bool, if_empty: str = "") -> Iterator[Check]:
    """`if_empty` is the advice for an empty store; a running daemon's verdict has its own."""
    try:
        read_only = store.root.exists() and is_read_only(store.root)
    except PermissionError:
        advice = "Nothing was repaired: sudo coeld doctor --fix" if fix else ""
        yield Check("model", f"`sudo coeld doctor` looks into {store.root}, too", advice)
        return
    if read_only:
        yield Check("disk", f"{store.root} is read-only", READ_ONLY)
    check = FileCheck(fix)
    try:
        check.store(store)
        yield from _small_files(check)
        yield from _rejected(store.root, store.root / "models", *store.root.glob("encoders/*"))
        if not any(damage.model for damage in check.damaged):
            store.models()  # a manifest may be intact, and still come from a newer version
        names = sorted({model.name for model in readable_models(store)})
        count, damaged = scrub_weights(store) if fix else (0, {})
    except (CoeldError, OSError) as exc:
        yield Check("model", "damaged", str(exc))
        return
    yield from _unfinished(store, fix)
    if fix:
        with suppress(CoeldError, OSError):  # a busy or damaged store is reported above
            if freed_bytes := remove_leftovers(store, abandoned_transfers, IN_TRANSFER_S):
                yield Check("unfinished transfers", f"{size_text(freed_bytes)} removed")
    if names:
        yield Check("model", ", ".join(names))
    elif if_empty and not check.damaged:
        yield Check("model", f"none in {store.root}", if_empty)
    if names and fix:
        refs = [*{ref.sha256: ref for each in damaged.values() for ref in each}.values()]
        first = next(iter(damaged), "")
        files = Encoders(store).files(first) if first in Encoders(store).names() else store
        advice = files.damage_message(refs) if refs else ""
        yield Check("files", f"{count} were read, {len(refs)} were damaged", advice)


def _unfinished(store: Store, fix: bool) -> Iterator[Check]:
    for name, size in unfinished(store).items():
        outcome, advice = f"`coeld model rm {name} --unfinished` frees it", ""
        if fix:
            try:
                remove_unfinished(store, name)
                outcome = "removed"
            except CoeldError as exc:
                advice = str(exc)
        yield Check("unfinished import", f"{name}, {size_text(size)}; {outcome}", advice)
