"""`coeld remove DEVICE`: shut a lost or stolen device out of the swarm."""

import argparse
import json

from coeld.ui.client import add_socket_options, post_json, socket_of


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("device", help="its name, or its id from `coeld status --json`")
    parser.add_argument(
        "--gone", action="store_true", help="it is not here any more: new key for all who are"
    )
    parser.add_argument("--json", action="store_true", help="for programs")
    add_socket_options(parser)


def run(arguments: argparse.Namespace) -> None:
    body = {"device": arguments.device, "gone": arguments.gone}
    done = post_json(socket_of(arguments), "/remove", body)
    if arguments.json:
        print(json.dumps(done))
        return
    print(f"{done['removed']} is out: its key opens nothing any more.")
    print(f"The new key has gone to {', '.join(done['renewed']) or 'nobody else'}.")
    if missed := done["missed"]:
        print(
            f"Not reached: {', '.join(missed)}. Who is back within ten minutes gets it; any other "
            "device, also one that was off, has to join again (coeld leave, coeld join)."
        )
