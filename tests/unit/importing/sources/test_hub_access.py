"""Downloads whose pinned commit is gone, and downloads through a SOCKS proxy."""

import select
import socket
import socketserver
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from huggingface_hub import constants

from coeld.importing.sources import resolve as sources
from coeld.importing.sources.catalogue import lookup
from coeld.store.store import Store
from coeld.ui.cli import main
from lab.daemons.hub_server import COMMIT, Hub, sha256

ENTRY = "qwen3-4b-instruct-2507"


@pytest.mark.parametrize("pinned", ["the same", "another", "none"])
def test_main_replaces_a_lost_commit_only_if_it_has_the_pinned_file(
    pinned: str, hub: Hub, tiny_gguf: Path, tmp_path: Path, monkeypatch, capsys
) -> None:
    digest = {"the same": sha256(tiny_gguf), "another": "0" * 64, "none": ""}[pinned]
    entry = replace(lookup(ENTRY), source=f"hf:org/Tiny-GGUF@{'e' * 40}:tiny", sha256=digest)
    monkeypatch.setattr(sources, "lookup", {ENTRY: entry}.get)
    status = main(["model", "add", ENTRY])
    if pinned != "the same":
        assert (status, hub.weight_bytes()) == (1, 0)
        advice = capsys.readouterr().err.rpartition(": coeld ")[2].split()
        assert advice == ["model", "add", "hf:org/Tiny-GGUF:tiny", "--name", ENTRY]
        status = main(advice)
    assert (status, COMMIT in Store(tmp_path / "store").manifest(ENTRY).source) == (0, True)


class Socks(socketserver.BaseRequestHandler):
    """A SOCKS5 proxy that notes the host names it is asked for, and connects only to the hub."""

    def handle(self) -> None:
        client = self.request
        self.take(self.take(2)[1])
        client.sendall(b"\5\0")
        assert self.take(4) == b"\5\1\0\3", "CONNECT to a host name"
        self.server.hosts.add(self.take(self.take(1)[0]).decode())
        self.take(2)
        with socket.create_connection(self.server.hub_address) as hub:
            client.sendall(b"\5\0\0\1" + bytes(6))
            other = {client: hub, hub: client}
            while data := (ready := select.select([*other], [], [])[0][0]).recv(1 << 16):
                other[ready].sendall(data)

    def take(self, count: int) -> bytes:
        return self.request.recv(count, socket.MSG_WAITALL)


def test_a_download_uses_a_socks_proxy(hub: Hub, tmp_path: Path, monkeypatch) -> None:
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    monkeypatch.setattr(constants, "ENDPOINT", hub.elsewhere)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Socks) as proxy:
        proxy.hosts, proxy.hub_address = set(), hub.server.server_address
        threading.Thread(target=proxy.serve_forever, args=(0.02,), name="socks").start()
        monkeypatch.setenv("ALL_PROXY", f"socks5h://127.0.0.1:{proxy.server_address[1]}")
        try:
            assert main(["model", "add", "hf:org/Tiny-GGUF"]) == 0
        finally:
            proxy.shutdown()
    assert (proxy.hosts, Store(tmp_path / "store").names()) == ({"localhost"}, ["tiny"])
