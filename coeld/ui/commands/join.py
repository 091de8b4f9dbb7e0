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
from coeld.ui.client import add_socket_options, socket_of, wait_for_answers
from coeld.ui.models.conflicts import own_models


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("code", nargs="*", help="the code that `coeld invite` prints on a member")
    parser.add_argument(
        "--token-file",
        metavar="FILE",
        help="join with the token from `coeld invite --token` in this file; - is standard input",
    )
    parser.add_argument(
        "--at",
        default="",
        metavar="ADDRESS",
        help="the inviting device's address, if mDNS cannot find it",
    )
    add_socket_options(parser)


def run(arguments: argparse.Namespace) -> None:
    if bool(arguments.code) == bool(arguments.token_file):
        arguments.wrong("give either a code or --token-file")
    secret = _token(arguments.token_file) if arguments.token_file else " ".join(arguments.code)
    path = socket_of(arguments)
    status = daemon_status(path)
    brought = own_models(status, arguments.config)
    if isinstance(secret, str) and not arguments.at:
        print("Looking for the inviting device by mDNS (or name it with --at).", file=sys.stderr)
    if status:
        if not status.network.encrypted:
            wait_for_answers(path, "joining restarts the daemon")
        body = {"token": secret.text} if isinstance(secret, Token) else {"code": secret}
        done = post_json(path, "/join", body | {"at": arguments.at})
        swarm, replaced = done["swarm"], done.get("replaced_aliases", [])
        renamed = done.get("renamed_models", {})
        advice = "`coeld status` shows its progress."
    else:
        swarm, replaced, renamed = join_alone(load(arguments.config), secret, arguments.at)
        advice = "Start its daemon: coeld up"
    print(f"This device is in the swarm {swarm!r} now. {advice}")
    if replaced:
        print(
            f"The swarm defines these aliases differently, or has removed them: "
            f"{', '.join(replaced)}. This device's definitions are kept in its store, in "
            "aliases.json.before-join."
        )
    for old, new in renamed.items():
        print(f"The swarm already uses the name {old}, so this device's model is kept as {new}.")
    if brought:
        names = ", ".join(renamed.get(name, name) for name in brought)
        print(
            f"This device has these models, which other members may copy: {names}. "
            "If you had deleted one from the swarm, delete it again: "
            "coeld model rm NAME --everywhere"
        )


def join_alone(
    config: Config, secret: str | Token, at: str
) -> tuple[str, list[str], dict[str, str]]:
    """Joins without a daemon. Returns the swarm's name, the aliases that gave way to the swarm's,
    and the new names of the models that did. Raises CoeldError."""
    import asyncio

    from coeld.agent.joining import search, token_search, unattended
    from coeld.agent.joining.roster import Roster
    from coeld.agent.shared_state.replica import Replica
    from coeld.host.state_dir import locked
    from coeld.store.store import Store

    folder, name = places(config).state_dir, (config.device.name or socket.gethostname())[:64]
    with locked(folder):
        replica = Replica(folder)
        token = secret if isinstance(secret, Token) else None
        if key := unattended.already_joined(replica.key, token):
            return key.name, [], {}
        if isinstance(secret, Token):
            key = asyncio.run(token_search.join(secret, at, name, config.swarm))
        else:
            key = asyncio.run(search.join(secret, at, name))
        replaced, renamed = replica.join(key, Store(places(config).store_dir))
        Roster(folder).clear()
    return key.name, replaced, renamed


def _token(path: str) -> Token:
    """Raises BadRequest."""
    if path != "-":
        return join_token.read_file(path)
    if sys.stdin.isatty():
        import getpass

        return join_token.parse(getpass.getpass("Token: "), "the input")
    return join_token.read_from(sys.stdin.buffer, "standard input")
