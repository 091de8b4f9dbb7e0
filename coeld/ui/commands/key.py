"""`coeld key` manages the API keys of programs on other machines, in containers and on web
pages."""

import argparse
import sys

from coeld.host.daemon_client import get_json, post_json
from coeld.ui.client import add_socket_options, socket_of


def add_arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(required=True, metavar="ACTION")
    add = actions.add_parser("add", help="make a key and print it, once")
    add.add_argument("name", help="a name for the key, such as its client's")
    add.add_argument(
        "--manage-models", action="store_true", help="it may also install and remove models"
    )
    add.add_argument(
        "--owner",
        action="store_true",
        help="it may manage models, and also add devices and phones from the page",
    )
    add.set_defaults(run=run_add)
    remove = actions.add_parser("remove", aliases=["rm"], help="revoke a key")
    remove.add_argument("name")
    remove.set_defaults(run=run_remove)
    listing = actions.add_parser("list", aliases=["ls"], help="list the names of all keys")
    listing.set_defaults(run=run_list)
    for action in (add, remove, listing):
        add_socket_options(action)


def run_add(arguments: argparse.Namespace) -> None:
    rights = {"manage_models": arguments.manage_models, "owner": arguments.owner}
    print(post_json(socket_of(arguments), "/keys", {"add": arguments.name} | rights)["key"])
    print("Give this API key to the client. It is not shown again.", file=sys.stderr)


def run_remove(arguments: argparse.Namespace) -> None:
    answer = post_json(socket_of(arguments), "/keys", {"remove": arguments.name})
    if missed := ", ".join(answer.get("missed", ())):
        print(
            f"Not reached: {missed}. They accept it until they meet another member.",
            file=sys.stderr,
        )


def run_list(arguments: argparse.Namespace) -> None:
    keys = get_json(socket_of(arguments), "/keys")
    for name in keys["names"]:
        if name in keys.get("owner", ()):
            print(f"{name}  (owner)")
        else:
            print(f"{name}  (manages models)" if name in keys.get("manage_models", ()) else name)
    for key in keys.get("elsewhere", ()):
        print(f"{key['name']}  (only on {key['device']})")
    if local := ", ".join(keys.get("local", ())):
        print(
            f"Valid on this device only: {local}. A new key works on every member.", file=sys.stderr
        )
