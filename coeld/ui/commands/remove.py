"""`coeld remove DEVICE` shuts a lost or stolen device out of the swarm."""

import argparse
import json
import sys
from pathlib import Path
from typing import Any, Final

from coeld.errors import BadRequest
from coeld.host.daemon_client import post_json
from coeld.ui.client import add_socket_options, socket_of

QUESTIONS: Final = {
    "running": ("Remove it anyway?", {"only_gone": False}),
    "lockout": ("Lock them out?", {"yes": True}),
}
"""This maps the code of a refusal to a question, and to what a yes changes in the request."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("device", help="its name, or its id from `coeld status --json`")
    parser.add_argument("--gone", action="store_true", help="the device is off or out of reach")
    parser.add_argument(
        "--unknown",
        action="store_true",
        help="the device is gone, and this one has no record of it: replace the key anyway",
    )
    parser.add_argument(
        "--yes", action="store_true", help="lock out members that are away without asking"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")
    add_socket_options(parser)


def run(arguments: argparse.Namespace) -> None:
    body = {key: getattr(arguments, key) for key in ("device", "gone", "unknown", "yes")}
    body["only_gone"] = arguments.gone and not arguments.yes and sys.stdin.isatty()
    done = _remove(socket_of(arguments), body)
    if arguments.json:
        print(json.dumps(done))
        return
    if done.get("repeated"):
        print(f"{done['removed']} has been removed already. Nothing was changed.")
        return
    print(f"{done['removed']} is out: its key is no longer accepted.")
    print(f"The new key has gone to {', '.join(done['renewed']) or 'nobody else'}.")
    if missed := done["missed"]:
        print(
            f"Not reached, or unable to save it: {', '.join(missed)}. They get it whenever they "
            "meet a member that has it."
        )
    if locked_out := done.get("locked_out"):
        print(f"Locked out until they run `coeld leave` and join again: {', '.join(locked_out)}.")
    if revoked := done.get("revoked_tokens"):
        print(
            f"All join tokens are revoked, because it knew them: {', '.join(revoked)}. "
            "For new devices: coeld invite --token"
        )
    if revoked := done.get("revoked_keys"):
        print(
            f"All owner keys are revoked, because they can invite devices: {', '.join(revoked)}. "
            "For a new one: coeld key add NAME --owner"
        )
    if kept := done.get("kept_keys"):
        print(
            f"These API keys stay valid: {', '.join(kept)}. Revoke those that you do not know, or "
            "that the device may have seen: coeld key remove NAME"
        )


def _remove(path: Path, body: dict[str, Any]) -> dict[str, Any]:
    """Send the request, and ask at a terminal for what it lacks. Raises CoeldError."""
    while True:
        try:
            return post_json(path, "/remove", body)
        except BadRequest as exc:
            if exc.code not in QUESTIONS or not sys.stdin.isatty():
                raise
            question, consent = QUESTIONS[exc.code]
            print(f"coeld: {exc}\n{question} [y/N] ", end="", file=sys.stderr, flush=True)
            if sys.stdin.readline().strip().lower() not in ("y", "yes"):
                raise BadRequest("nothing was changed.") from exc
            body = body | consent
