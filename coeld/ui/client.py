"""Finds the daemon that a command line names, and retries a request while the swarm is busy."""

import argparse
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final

from coeld.diagnosis.checks import versions
from coeld.errors import CoeldError
from coeld.host.daemon_client import CONNECT_S, TRANSIENT_ERRORS, get_status, stream_json
from coeld.host.places import client_socket
from coeld.settings.config import load

POLL_S: Final = 0.3


def add_socket_options(parser: argparse.ArgumentParser) -> None:
    """Adds --socket and --config, which select the daemon."""
    parser.add_argument("--socket", type=Path, metavar="PATH", help="the daemon's unix socket")
    parser.add_argument("--config", type=Path, metavar="FILE", help="the daemon's agent.toml")


def socket_of(arguments: argparse.Namespace) -> Path:
    """Returns the daemon's socket, by --socket, --config, or the usual place. Raises
    ConfigError."""
    if arguments.socket:
        return Path(arguments.socket)
    return client_socket(load(arguments.config))


def warn_of_versions(path: Path) -> None:
    """Names the devices that gossip and auctions leave out because of their version."""
    with suppress(CoeldError):  # the command itself reports a daemon that does not answer
        for check in versions(get_status(path, CONNECT_S)):
            if check.advice:
                print(f"coeld: {check.name} {check.found}. {check.advice}", file=sys.stderr)


def wait_for_answers(path: Path, reason: str) -> None:
    """Waits until the daemon has no request, and says why. Raises CoeldError."""
    if get_status(path).requests:
        print(f"coeld: waiting for answers to end, because {reason}", file=sys.stderr, flush=True)
        while get_status(path).requests:
            time.sleep(POLL_S)


def stream_with_retries(
    path: Path, url: str, body: dict[str, Any], wait_s: float
) -> Iterator[dict[str, Any]]:
    """Returns an answer's chunks, with the progress of its prefill, and retries for up to `wait_s`
    while the swarm is not ready.

    Each reason for waiting is printed once. Raises CoeldError, at once if waiting does not help.
    """
    deadline = time.monotonic() + wait_s
    last_error = ""
    while True:
        try:
            chunks = stream_json(path, url, body | {"return_progress": True})
            return chain([next(chunks)], chunks)
        except TRANSIENT_ERRORS as exc:
            if time.monotonic() + POLL_S > deadline:
                raise
            if type(exc).__name__ != last_error:
                print(f"coeld: waiting up to {wait_s:.0f} s: {exc}", file=sys.stderr)
                last_error = type(exc).__name__
            time.sleep(POLL_S)
