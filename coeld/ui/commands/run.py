"""`coeld run` installs a model if needed, finds or starts a daemon for it, then asks or chats."""

import argparse
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from coeld.agent.shared_state.alias_file import read_aliases
from coeld.errors import BadRequest, ModelError
from coeld.host.daemon_client import daemon_status
from coeld.importing.install import usable_source
from coeld.importing.install_options import InstallOptions
from coeld.importing.sources.catalogue import CatalogueEntry
from coeld.importing.sources.names import alias_name, model_name, name_after
from coeld.importing.sources.resolve import ModelSource, resolve
from coeld.importing.sources.stamps import is_imported_from
from coeld.settings.config import Config, load
from coeld.store.encoders import EncoderManifest, Encoders, not_for_chat
from coeld.store.store import Store
from coeld.swarm.table.aliases import targets
from coeld.ui.arguments import store_of
from coeld.ui.client import POLL_S, socket_of
from coeld.ui.commands.ask import add_asking_options, ask
from coeld.ui.commands.chat import chat
from coeld.ui.commands.model import SOURCES
from coeld.ui.daemon_lease import leased
from coeld.ui.models.install import add_download_arguments, install_with_progress
from coeld.ui.question import read_question
from coeld.ui.temporary_daemon import starting_lock, temporary_daemon
from coeld.wire.status import DaemonStatus

STALL_S: Final = 60.0
"""After this long without progress in loading, the request is sent anyway, and its error says
why."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("source", metavar="MODEL", help=f"an installed model, {SOURCES}")
    parser.add_argument(
        "text", nargs="*", default=[], metavar="QUESTION", help="the question; omit it to chat"
    )
    parser.add_argument("--name", help="what to call the model when it is installed")
    parser.add_argument("--store", type=Path, metavar="DIR", help="where models are kept")
    parser.add_argument("--stats", action="store_true", help="say how fast it was, on stderr")
    add_download_arguments(parser)
    add_asking_options(parser, model=False)
    parser.set_defaults(raw=False)


def run(args: argparse.Namespace) -> None:
    question = read_question(args.text)
    is_empty = question is not None and not question.strip()
    if is_empty and args.text:
        raise BadRequest("The question is empty: write one, or leave it out to chat in a terminal.")
    status = daemon_status(socket_of(args))
    if status and not args.store:
        store = Store(Path(status.agent.store_dir), status.storage.reserve_bytes)
    else:
        store = store_of(args, to_change=True)
    args.model = _installed(args, store, status)
    if is_empty:
        _notify(f"{args.model} is installed. Standard input is empty, so there is no question.")
        return
    with _daemon(args, store) as args.socket:
        if question:
            ask(question, args)
        else:
            chat(args)


def _installed(args: argparse.Namespace, store: Store, status: DaemonStatus | None) -> str:
    """Installs the model if it is missing, and returns its name."""
    served = _served(status)
    name = alias_name(args.source)
    # The served ones first: a user who may ask the service may not be able to read its store.
    if not args.name and (name in served or name in store.names() or name in _aliases(store)):
        _warn_if_folder_changed(args.source, name, store)
        return name
    if not args.name and name in Encoders(store).names():
        raise not_for_chat(name)
    source = usable_source(args.source, _notify)
    name = model_name(args.name) if args.name else name_after(source.label)
    if name in served and not os.access(store.root, os.R_OK):
        if not source.entry:
            _notify(f"using the installed {name}; this user cannot compare it with {args.source}")
        return name
    if name in store.names():
        if not (source.entry and source.entry.name == name):
            _check_same_source(source, args.source, name, store)
        return name
    if source.entry and source.entry.kind == "chat":
        _warn_if_too_large(source.entry, load(args.config), status)
    if name in Encoders(store).names():
        raise not_for_chat(name)
    manifest = install_with_progress(store, source, name, InstallOptions(), args)
    if isinstance(manifest, EncoderManifest):
        raise not_for_chat(name)
    return name


def _check_same_source(source: ModelSource, text: str, name: str, store: Store) -> None:
    """A source can change, and two can have the same default name. Raises ModelError."""
    manifest = store.manifest(name)
    try:
        is_same = is_imported_from(store, manifest, source)
    except OSError as exc:
        raise ModelError(f"cannot read {exc.filename}: {exc.strerror}.") from exc
    if not is_same:
        raise ModelError(
            f"{name!r} is installed already, from another or older source ({manifest.source}): use "
            f"that with `coeld run {name}`, replace it with `{_update_command(text, name)}`, or "
            "give this one another --name."
        )
    _notify(f"using the installed {name}, from {manifest.source}")


def _warn_if_folder_changed(text: str, name: str, store: Store) -> None:
    """An installed model's name may also be that of a model's folder in the current directory."""
    with suppress(ModelError, OSError):
        is_folder = Path(text, "config.json").exists()
        if is_folder and not is_imported_from(store, store.manifest(name), resolve(text)):
            _notify(
                f"using the installed {name}, which differs from the folder {text}. To replace it: "
                f"{_update_command(text, name)}"
            )


def _update_command(text: str, name: str) -> str:
    return f"coeld model add {shlex.quote(text)} --name {name} --update"


def _warn_if_too_large(entry: CatalogueEntry, config: Config, status: DaemonStatus | None) -> None:
    from coeld.ui.models.fitting import size_warnings  # imports the planner

    for line in size_warnings(entry, config, status):
        _notify(line)


@contextmanager
def _daemon(args: argparse.Namespace, store: Store) -> Iterator[Path]:
    """Yields the socket of a daemon that serves `args.model`."""
    config, socket = load(args.config), socket_of(args)
    with ExitStack() as stack:
        with ExitStack() as starting:
            if (status := _leased_status(socket, stack)) is None:
                starting.enter_context(starting_lock(config))
                socket = socket_of(args)  # another command may have started one
                status = _leased_status(socket, stack)
            if not (status and _serves(status, args.model)):
                socket = stack.enter_context(_started(args, config, store, status))
        yield socket


def _leased_status(socket: Path, stack: ExitStack) -> DaemonStatus | None:
    """Return the status of a running daemon, which then keeps running until `stack` closes."""
    with ExitStack() as lease:
        lease.enter_context(leased(socket))
        if status := daemon_status(socket):
            stack.push(lease.pop_all())
        return status


@contextmanager
def _started(
    args: argparse.Namespace, config: Config, store: Store, status: DaemonStatus | None
) -> Iterator[Path]:
    """Yields the socket of a new daemon that has loaded `args.model`."""
    beside = " on this device alone, since the running daemon does not serve it" if status else ""
    _notify(f"loading {args.model}{beside}")
    config = replace(
        config,
        model=replace(config.model, name=args.model),
        device=replace(config.device, store_dir=str(store.root)),
        api=replace(config.api, socket=str(args.socket or config.api.socket)),
    )
    with temporary_daemon(config, private=status is not None) as (socket, check_alive):
        _wait_until_loaded(socket, check_alive)
        yield socket


def _served(status: DaemonStatus | None) -> set[str]:
    """Returns the names and aliases of the chat models of the daemon's swarm."""
    models = status.models if status else ()
    chats = [model for model in models if model.kind == "chat"]
    return {name for model in chats for name in (model.name, *model.aliases)}


def _aliases(store: Store) -> dict[str, str]:
    """Returns the aliases of a store's chat models."""
    return targets(read_aliases(store), store.names())


def _serves(status: DaemonStatus, name: str) -> bool:
    """The daemon may not have listed yet what was installed a moment ago."""
    store = Store(Path(status.agent.store_dir))
    return name in _served(status) or name in store.names() or name in _aliases(store)


def _wait_until_loaded(socket: Path, check_alive: Callable[[], None]) -> None:
    """Also returns when waiting does not help, as when memory is short or the device is paused."""
    seen, deadline = None, time.monotonic() + STALL_S
    while time.monotonic() < deadline:
        check_alive()
        if status := daemon_status(socket):
            routes, engine = status.node.routes, status.engine
            stuck = routes.missing_bytes or engine.load_trouble
            awaits_request = status.verdict.state != "starting" and status.node.this_device.sparing
            if stuck or awaits_request or 0 < routes.total == routes.covered:
                return
            state = routes.covered, engine.stats and engine.stats.lots, status.weights.fetching
            if state != seen:
                seen, deadline = state, time.monotonic() + STALL_S
        time.sleep(POLL_S)


def _notify(text: str) -> None:
    print(f"coeld: {text}", file=sys.stderr)
