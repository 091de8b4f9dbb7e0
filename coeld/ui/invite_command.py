"""`coeld invite`: let one more device join the swarm."""

import argparse
import json

from coeld.ui.client import add_socket_options, post_json, socket_of


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)
    parser.add_argument("--json", action="store_true", help='for programs: {"code": …}')


def run(arguments: argparse.Namespace) -> None:
    invited = post_json(socket_of(arguments), "/invite")
    if arguments.json:
        print(json.dumps(invited))
        return
    print(f"On the new device, within {invited['valid_s'] / 60:.0f} minutes:\n")
    print(f"    coeld join {invited['code']}\n")
    print("The code is for one device. When that has joined, ask for the next one.")
