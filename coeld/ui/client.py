"""Finds the daemon that a command line names, and retries a request while the swarm is busy."""

import argparse
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from coeld.diagnosis.checks import versions
from coeld.errors import CoeldError, NoDaemon
from coeld.host.daemon_client import (
    CONNECT_S,
    STATUS_S,
    TRANSIENT_ERRORS,
    get_json,
    get_status,
    stream_json,
)
from coeld.host.places import client_socket
from coeld.settings.config import load

POLL_S: Final = 0.3


class DefaultWait(float):
    """Tells the default of --wait from the same number on a command line."""


WAIT_S: Final = DefaultWait(15)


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


class Patience:
    """Decides whether a command tries again, as its option --wait says."""

    def __init__(self, wait_s: float) -> None:
        """By default, it waits only for a daemon that has answered, because one that was
        never started would not come."""
        self._wait_s = wait_s
        self.expects_daemon = not isinstance(wait_s, DefaultWait)
        self._until_s: float | None = None
        self._shown: type[CoeldError] | None = None

    def wait(self, error: CoeldError) -> None:
        """Pauses before the next attempt, and prints each new reason. Raises `error` if waiting
        does not help, or if the time since the first error is up."""
        self.expects_daemon |= isinstance(error, TRANSIENT_ERRORS)
        self._until_s = self._until_s or time.monotonic() + self._wait_s
        may_pass = isinstance(error, (*TRANSIENT_ERRORS, NoDaemon)) and self.expects_daemon
        if not may_pass or time.monotonic() + POLL_S > self._until_s:
            raise error
        if type(error) is not self._shown:
            print(f"coeld: waiting up to {self._wait_s:.0f} s: {error}", file=sys.stderr)
            self._shown = type(error)
        time.sleep(POLL_S)


def wait_for_daemon(arguments: argparse.Namespace) -> None:
    """Returns when the daemon answers. Raises CoeldError."""
    patience = Patience(arguments.wait)
    while True:
        try:
            get_json(socket_of(arguments), "/status", STATUS_S)
            return
        except CoeldError as exc:
            patience.wait(exc)


def stream_with_retries(
    arguments: argparse.Namespace, url: str, body: dict[str, Any]
) -> Iterator[dict[str, Any]]:
    """Yields an answer's chunks, with the progress of its prefill. Until its text has begun, it
    asks again if the swarm is not ready or the daemon restarts. Raises CoeldError."""
    patience, body = Patience(arguments.wait), body | {"return_progress": True}
    while True:
        chunks = stream_json(socket_of(arguments), url, body)  # a restart may move the socket
        try:
            for chunk in chunks:
                patience.expects_daemon = True
                yield chunk
                if any(map(_has_output, chunk["choices"])):
                    break
        except CoeldError as exc:
            patience.wait(exc)
        else:
            yield from chunks
            return


def _has_output(choice: dict[str, Any]) -> bool:
    delta = choice.get("delta", {})
    return bool(choice.get("text") or delta.get("content") or delta.get("reasoning_content"))
