"""`coeld join` adds this device to a swarm, with a code or a join token.

A running daemon joins by itself, and switches at once. Without one, the key is stored where the
next `coeld up` finds it.
"""

import argparse
import socket
import sys

from coeld.host.daemon_client import daemon_status, post_json
from coeld.host.places import places
from coeld.settings.config import Config, load
from coeld.trust import join_token
from coeld.trust.join_token import Token
from coeld.ui.client import add_socket_options, socket_of
from coeld.ui.models.conflicts import report_after_joining


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("code", nargs="*", help="the code that `coeld invite` prints on a member")
    parser.add_argument(
        "--token-file",
        metavar="FILE",
        help="join with the token from `coeld invite --token` in this file; - is standard input",
    )
    parser.add_argument(
        "--at", default="", metavar="ADDRESS", help="that member's address, if mDNS cannot find it"
    )
    add_socket_options(parser)


def run(arguments: argparse.Namespace) -> None:
    if bool(arguments.code) == bool(arguments.token_file):
        arguments.wrong("give either a code or --token-file")
    secret = _token(arguments.token_file) if arguments.token_file else " ".join(arguments.code)
    path = socket_of(arguments)
    if daemon_status(path):
        body = {"token": secret.text} if isinstance(secret, Token) else {"code": secret}
        swarm = post_json(path, "/join", body | {"at": arguments.at})["swarm"]
        advice = "`coeld status` shows its progress."
    else:
        swarm = join_alone(load(arguments.config), secret, arguments.at)
        advice = "Start it: coeld up"
    print(f"This device is in the swarm {swarm!r} now. {advice}")
    report_after_joining(path, arguments.config)


def join_alone(config: Config, secret: str | Token, at: str) -> str:
    """Joins without a daemon, and returns the swarm's name. Raises CoeldError."""
    import asyncio

    from coeld.agent.joining import search, token_search, unattended
    from coeld.agent.joining.roster import Roster
    from coeld.host.state_dir import locked
    from coeld.trust import swarm_key

    folder, name = places(config).state_dir, (config.device.name or socket.gethostname())[:64]
    with locked(folder):
        token = secret if isinstance(secret, Token) else None
        if key := unattended.already_joined(swarm_key.read(folder), token):
            return key.name
        if isinstance(secret, Token):
            key = asyncio.run(token_search.join(secret, at, name, config.swarm))
        else:
            key = asyncio.run(search.join(secret, at, name))
        swarm_key.write(folder, key)
        Roster(folder).clear()
    return key.name


def _token(path: str) -> Token:
    """Raises BadRequest."""
    if path != "-":
        return join_token.read_file(path)
    if sys.stdin.isatty():
        import getpass

        return join_token.parse(getpass.getpass("Token: "), "the input")
    return join_token.parse(sys.stdin.read(join_token.CHARS_MAX), "standard input")
