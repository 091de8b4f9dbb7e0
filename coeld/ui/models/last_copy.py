"""Keeps `coeld model rm` from deleting files that the other members of the swarm lack."""

import argparse
from contextlib import suppress
from pathlib import Path

from coeld.agent.joining.roster import Roster
from coeld.agent.weights.copies import Copies
from coeld.errors import BadRequest, CoeldError
from coeld.host.daemon_client import converted, post_json
from coeld.host.places import places
from coeld.settings.config import load, load_system
from coeld.store.store import SERVICE_STATE, Store
from coeld.ui.client import socket_of
from coeld.wire.status import DaemonStatus


def checked_copies(
    args: argparse.Namespace, store: Store, status: DaemonStatus | None
) -> Copies | None:
    """Return what the other members have of the model `args.name`, or None for a lone device.
    `status` is that of the store's daemon, if it answers. Raises CoeldError unless nothing would be
    lost, or the command has --force."""
    if not (_has_members(status) if status else _had_members(args, store)):
        return None
    try:
        return _checked(args, has_daemon=status is not None)
    except CoeldError:
        if args.force:
            return Copies()
        raise


def _checked(args: argparse.Namespace, has_daemon: bool) -> Copies:
    if not has_daemon:
        raise BadRequest(
            f"{args.name} was not removed: this device is in a swarm, and only its daemon can find "
            "out whether the other members have all files. Start the daemon and repeat the "
            "command, or add --force to delete this copy even if it is the last."
        )
    copies: Copies = converted(post_json(socket_of(args), "/copies", {"model": args.name}), Copies)
    if copies.only_here:
        raise BadRequest(
            f"{args.name} was not removed: no other running member reports a copy of "
            f"{copies.only_here} of its {copies.files} files. To keep the model, first install it "
            "on another member, or start one that has it. To remove it from the whole swarm, add "
            "--everywhere. To delete this copy even if it is the last, add --force."
        )
    return copies


def _has_members(status: DaemonStatus) -> bool:
    return bool(status.network.members) or any(
        member.node != status.node.me for member in status.node.members
    )


def _had_members(args: argparse.Namespace, store: Store) -> bool:
    """Return whether the daemon of this store knew of other members when it last ran."""
    service_store = SERVICE_STATE / "store"
    with suppress(CoeldError):
        service_store = Path(load_system({}).device.store_dir or service_store)
    daemons = [(service_store, SERVICE_STATE)]
    with suppress(CoeldError):  # `store_of` has reported a broken configuration
        where = places(load(args.config))
        daemons.append((where.store_dir, where.state_dir))
    root = store.root.resolve()
    return any(Roster(state).members for folder, state in daemons if folder.resolve() == root)
