"""`coeld invite` lets devices join the swarm: one by a short code, or several by a join token."""

import argparse
import json
import re
import sys
import time
from pathlib import Path
from typing import Any, Final

from coeld.errors import StartError, Unavailable
from coeld.host.daemon_client import STATUS_S, daemon_status, get_status, post_json
from coeld.host.places import places
from coeld.host.state_dir import locked
from coeld.settings.config import load
from coeld.trust import join_token, swarm_key
from coeld.trust.join_token import VALID_S, VALID_S_MAX, Token
from coeld.ui.client import POLL_S, add_socket_options, socket_of, wait_for_answers

UNIT_S: Final = {"s": 1, "m": 60, "h": 3600, "d": 24 * 3600}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_socket_options(parser)
    action = parser.add_mutually_exclusive_group()
    action.add_argument(
        "--token", action="store_true", help="print a join token for any number of devices"
    )
    action.add_argument("--list", action="store_true", help="list the swarm's join tokens")
    action.add_argument("--revoke", metavar="ID", help="revoke the join token with this id")
    parser.add_argument(
        "--valid-for",
        type=_duration_s,
        metavar="TIME",
        help="the token's lifetime, such as 30m, 12h or 7d (default: 24h)",
    )
    parser.add_argument(
        "--new-swarm",
        action="store_true",
        help="the token is for a new swarm, without this device (default if this device has "
        "neither a running daemon nor a swarm)",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")


def run(arguments: argparse.Namespace) -> None:
    if (arguments.valid_for or arguments.new_swarm) and not arguments.token:
        arguments.wrong("--valid-for and --new-swarm need --token")
    if arguments.token:
        answer, show = _create_token(arguments), _show_token
    elif arguments.list:
        answer, show = post_json(socket_of(arguments), "/tokens/list"), _show_list
    elif arguments.revoke is not None:
        body = {"id": arguments.revoke}
        answer, show = post_json(socket_of(arguments), "/tokens/revoke", body), _show_revoked
    else:
        _prepare_first_key(socket_of(arguments))
        answer, show = post_json(socket_of(arguments), "/invite"), _show_code
    if arguments.json:
        print(json.dumps(answer))
    else:
        show(answer)


def _prepare_first_key(path: Path) -> None:
    """A daemon without a key makes one, and then restarts, which would end long answers."""
    if not get_status(path, STATUS_S).network.encrypted:
        wait_for_answers(path, "the first invitation restarts the daemon")
        print("The daemon restarts with encryption, and loads its model again.", file=sys.stderr)


def _duration_s(text: str) -> int:
    found = re.fullmatch(r"([0-9]{1,9})([smhd])", text)
    seconds = int(found[1]) * UNIT_S[found[2]] if found else 0
    if not 1 <= seconds <= VALID_S_MAX:
        raise argparse.ArgumentTypeError("give a time from 1s to 365d, such as 30m, 12h or 7d")
    return seconds


def _create_token(arguments: argparse.Namespace) -> dict[str, Any]:
    """Raises CoeldError."""
    valid_s = arguments.valid_for or VALID_S
    if not arguments.new_swarm:
        path = socket_of(arguments)
        if daemon_status(path):
            return _ask_daemon(path, valid_s)
        if arguments.socket:
            raise Unavailable(f"no daemon answers on {path}. Start it, or use --new-swarm.")
        folder = places(load(arguments.config)).state_dir
        if swarm_key.read(folder):
            return _add_to_stored_swarm(folder, valid_s)
    return _described(join_token.new_token(time.time(), valid_s, founds=True), None)


def _ask_daemon(path: Path, valid_s: int) -> dict[str, Any]:
    """A daemon without a key makes one, and has addresses for the token only after its restart."""
    _prepare_first_key(path)
    deadline = time.monotonic() + STATUS_S
    while True:
        try:
            return post_json(path, "/tokens/create", {"valid_s": valid_s})
        except Unavailable:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_S)


def _add_to_stored_swarm(folder: Path, valid_s: int) -> dict[str, Any]:
    from coeld.agent.joining.tokens import add_token
    from coeld.agent.shared_state.replica import Replica

    with locked(folder):
        replica = Replica(folder)
        key = replica.key
        assert key is not None
        token = join_token.new_token(time.time(), valid_s, False, key.neighbours)
        try:
            add_token(replica, token)
        except OSError as exc:
            raise StartError(f"the state directory cannot be written: {exc}.") from exc
    print("No daemon runs here. The token works once you start one: coeld up", file=sys.stderr)
    return _described(token, key.name)


def _described(token: Token, swarm: str | None) -> dict[str, Any]:
    return {"token": token.text, "id": token.id, "expires_at": token.expires_at, "swarm": swarm}


def _show_code(answer: dict[str, Any]) -> None:
    print(f"On the new device, within {answer['valid_s'] / 60:.0f} minutes:\n")
    print(f"    coeld join {answer['code']}\n")
    print("The code works for one device. Run `coeld invite` again for the next device.")
    print("This device announces the invitation by mDNS until the code is used or expires.")


def _show_token(answer: dict[str, Any]) -> None:
    """Only the token goes to standard output, so that it can be redirected to a file."""
    print(answer["token"], flush=True)
    effect = f"join the swarm {answer['swarm']!r}" if answer["swarm"] else "form one new swarm"
    print(
        f"\nDevices that start with this token (id {answer['id']}) before "
        f"{_time(answer['expires_at'])} {effect}.\nKeep the token secret. Give it to each "
        "device as COELD_SWARM_TOKEN, or in the file that COELD_SWARM_TOKEN_FILE names.",
        file=sys.stderr,
    )


def _show_list(answer: dict[str, Any]) -> None:
    if not answer["tokens"]:
        print("There are no join tokens. Make one with: coeld invite --token")
        return
    print(f"{'id':<14}{'state':<9}expires")
    for token in answer["tokens"]:
        print(f"{token['id']:<14}{token['state']:<9}{_time(token['expires_at'])}")


def _show_revoked(answer: dict[str, Any]) -> None:
    print(f"The token {answer['revoked']} is revoked. Devices that have joined with it stay.")
    if missed := answer["missed"]:
        print(f"Not reached: {', '.join(missed)}. They accept the token until they meet a member.")


def _time(unix_s: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(unix_s))
