"""`coeld leave` takes this device out of its swarm."""

import argparse

from coeld.agent.joining import unattended
from coeld.agent.joining.roster import Roster
from coeld.agent.shared_state.replica import Replica
from coeld.errors import BadRequest
from coeld.host.daemon_client import daemon_status, post_json
from coeld.host.places import SERVICE_SOCKET, places
from coeld.host.state_dir import locked
from coeld.settings.config import load
from coeld.ui.client import add_socket_options, socket_of


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)


def run(arguments: argparse.Namespace) -> None:
    path = socket_of(arguments)
    swarm = post_json(path, "/leave")["swarm"] if daemon_status(path) else leave_alone(arguments)
    print(f"This device has left the swarm {swarm!r}, and deleted its key.")


def leave_alone(arguments: argparse.Namespace) -> str:
    """Leaves without a daemon, and returns the swarm's name. Raises CoeldError."""
    folder = places(load(arguments.config)).state_dir
    with locked(folder):
        replica = Replica(folder)
        key = replica.key
        if key is None and socket_of(arguments) == SERVICE_SOCKET:
            raise BadRequest(
                "the service is not running, so it cannot leave its swarm. Start it, or see why it "
                "does not start: sudo coeld doctor"
            )
        if key is None:
            raise BadRequest("this device is in no swarm that it could leave.")
        unattended.leave(folder, replica)
        Roster(folder).clear()
    return key.name
