"""An HTTP proxy in front of the stand-in hub, which goes away and returns like a home line."""

import math
import select
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from lab.daemons.hub_server import PIECE_BYTES, Hub


class HomeLine(socketserver.ThreadingTCPServer):
    """Relays to one hub only. While `away` is set, it drops every connection."""

    def __init__(self, hub: Hub) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._hub = hub
        self.away = threading.Event()
        self.cut_after_bytes = math.inf
        """It sets `away`, once, after relaying so many more bytes."""
        proxy = f"http://127.0.0.1:{self.server_address[1]}"
        self.environment = {
            "HF_ENDPOINT": hub.url,
            "http_proxy": proxy,
            "no_proxy": "",
            "NO_PROXY": "",
        }
        """These variables send a download through it."""

    def finish_request(self, client: socket.socket, _address: object) -> None:
        with suppress(OSError), socket.create_connection(self._hub.server.server_address) as hub:
            while not self.away.is_set():
                for source in select.select([client, hub], [], [], 0.05)[0]:
                    if not (data := source.recv(PIECE_BYTES)):
                        return
                    (hub if source is client else client).sendall(data)
                    self.cut_after_bytes -= len(data)
                    if self.cut_after_bytes <= 0:
                        self.cut_after_bytes = math.inf
                        self.away.set()


@contextmanager
def home_line(hub: Hub) -> Iterator[HomeLine]:
    with HomeLine(hub) as line:
        thread = threading.Thread(target=line.serve_forever, args=(0.02,), name="home line")
        thread.start()
        try:
            yield line
        finally:
            line.away.set()
            line.shutdown()
            thread.join()
