"""`coeld gossip` shows what the devices have last said, and then follows their messages."""

import argparse
import json
from contextlib import closing

from coeld.host.daemon_client import converted, follow_json
from coeld.ui.client import add_socket_options, socket_of, warn_of_versions
from coeld.ui.render.gossip import GossipView
from coeld.wire.status_gossip import AnyGossipLine


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)
    parser.add_argument(
        "--once", action="store_true", help="print each device's latest record, and exit"
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--all", action="store_true", help="also show heartbeats and repetitions")
    form.add_argument("--json", action="store_true", help="print each message as a line of JSON")


def run(arguments: argparse.Namespace) -> None:
    warn_of_versions(socket_of(arguments))
    view = GossipView(arguments.all)
    with closing(follow_json(socket_of(arguments), "/gossip")) as messages:
        for message in messages:
            if arguments.json:
                print(json.dumps(message), flush=True)
            elif lines := view.lines(converted(message, AnyGossipLine)):
                print("\n".join(lines), flush=True)
            if arguments.once:
                return
