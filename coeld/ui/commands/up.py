"""`coeld up` runs a device in the foreground."""

import argparse
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

import coeld
from coeld.agent.api.server.sockets import FIRST_INHERITED_FD
from coeld.agent.process import up
from coeld.errors import ConfigError
from coeld.host.processes import environment
from coeld.settings.config import load

UPGRADE_POLL_S: Final = 10.0
IS_CHECKOUT: Final = Path(coeld.__file__).parent.with_name("pyproject.toml").exists()
"""In a checkout, building a wheel changes the version file but no code."""

log = logging.getLogger(__name__)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--config",
        type=Path,
        metavar="FILE",
        help="default: ./agent.toml, then /etc/coeld/agent.toml, then what `coeld config` shows; "
        "variables such as COELD_API_TCP_PORT override it",
    )


def run(arguments: argparse.Namespace) -> None:
    config = load(arguments.config)
    reloader, stopped = _Reloader(arguments.config), threading.Event()
    if "NOTIFY_SOCKET" in os.environ:  # otherwise SIGHUP means that the terminal has gone
        signal.signal(signal.SIGHUP, lambda *_: reloader.request())
    if not IS_CHECKOUT:
        watch = reloader.restart, stopped
        threading.Thread(target=_watch_version, args=watch, name="version", daemon=True).start()
    try:
        up(config)
    finally:
        stopped.set()
    reloader.restart_if_requested()


def _watch_version(restart: Callable[[], None], stopped: threading.Event) -> None:
    """Restart once another version is completely installed over this one. Otherwise the old agent
    would import new modules and start new engines."""
    probe = [sys.executable, "-c", "import coeld.ui.commands.up"]
    seen = coeld.__version__
    while not stopped.wait(UPGRADE_POLL_S):
        before, seen = seen, coeld.installed_version()
        if seen != before or seen in ("", coeld.__version__):
            continue
        loads = subprocess.call(probe, env=environment(), stderr=subprocess.DEVNULL) == 0
        if loads and not stopped.is_set():
            log.info("coeld %s was installed: restarting", seen)
            restart()
            return


class _Reloader:
    """Implements `systemctl reload` and the restart after an upgrade: the program starts again in
    the same process, with the sockets that systemd gave it."""

    def __init__(self, config: Path | None) -> None:
        self._config, self._notify = config, ""
        self._requested = False
        ours = os.environ.get("LISTEN_PID") == str(os.getpid())
        count = int(os.environ.get("LISTEN_FDS", "0")) if ours else 0
        self._sockets = [os.dup(FIRST_INHERITED_FD + number) for number in range(count)]

    def request(self) -> None:
        """Stops the daemon cleanly, unless the new configuration is invalid."""
        try:
            load(self._config)
        except ConfigError as exc:
            log.error("the old configuration stays: %s", exc)
            return
        self.restart()

    def restart(self) -> None:
        self._requested = True
        # systemd must not be notified of this stop, or it would finish stopping the service.
        self._notify = self._notify or os.environ.pop("NOTIFY_SOCKET", "")
        os.kill(os.getpid(), signal.SIGTERM)

    def restart_if_requested(self) -> None:
        """Replaces this process if a reload was requested, and then does not return."""
        if self._requested:
            if self._notify:
                os.environ["NOTIFY_SOCKET"] = self._notify
            for number, socket in enumerate(self._sockets, FIRST_INHERITED_FD):
                os.dup2(socket, number)
            os.execv(sys.executable, sys.orig_argv)
