"""A real mosquitto on loopback, for tests that need a broker of the user's own."""

import shutil
import socket
import subprocess
from pathlib import Path
from unittest import SkipTest

from coeld.settings.network import Broker
from lab.daemons.driver import free_ports
from lab.waiting import until

MOSQUITTO = shutil.which("mosquitto", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")


class Mosquitto:
    """One broker process on a port that stays the same over restarts."""

    def __init__(self, folder: Path, extra: str = "allow_anonymous true") -> None:
        """`extra`: more lines of its configuration."""
        (self.port,) = free_ports(1)
        self.url = f"mqtt://127.0.0.1:{self.port}"
        self.brokers = (Broker("127.0.0.1", self.port),)
        self.config = folder / f"mosquitto-{self.port}.conf"
        self.config.write_text(
            f"listener {self.port} 127.0.0.1\nset_tcp_nodelay true\npersistence false\n{extra}\n"
        )

    def start(self) -> None:
        if MOSQUITTO is None:
            raise SkipTest("mosquitto is not installed: apt install mosquitto")
        self.process = subprocess.Popen(
            [MOSQUITTO, "-c", str(self.config)],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        until(self._is_listening, "mosquitto does not listen")

    def _is_listening(self) -> bool:
        assert self.process.poll() is None, "mosquitto has exited"
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self) -> None:
        self.process.kill()
        self.process.wait(10)

    def __enter__(self) -> None:
        self.start()

    def __exit__(self, *_exc: object) -> None:
        self.stop()
