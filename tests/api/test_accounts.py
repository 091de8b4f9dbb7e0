"""What another account of the machine gets from a real daemon that has no swarm key: nothing."""

import contextlib
import http.client
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from lab.daemons.agents import Daemon, running
from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.harness.accounts import OTHER, connection_of, first_bytes, listener_of, needs_root
from tests.harness.mqtt_packets import connect

pytestmark = [pytest.mark.swarm, needs_root]
API, MQTT, BLOBS, DATA = free_ports(4)
PORTS = {"mqtt_port": MQTT, "blob_port": BLOBS, "data_port": DATA}


@pytest.fixture(scope="module")
def neighbour() -> Iterator[socket.socket]:
    with listener_of(OTHER.pw_uid) as listener:
        yield listener


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory, neighbour: socket.socket) -> Iterator[Daemon]:
    folder = tmp_path_factory.mktemp("accounts")
    swarm = {"neighbours": [f"127.0.0.1:{neighbour.getsockname()[1]}"]}
    one = Daemon(
        folder / "one", folder / "store", api={"tcp_port": API}, network=PORTS, swarm=swarm
    )
    with running(one):
        one.wait(lambda _: listens(DATA))
        yield one


@pytest.fixture(scope="module")
def key(device: Daemon) -> str:
    return device.request("POST", "/keys", {"add": "laptop"})[1]["key"]


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def in_the_group(device: Daemon) -> Iterator[None]:
    """Gives the daemon's socket to OTHER's group."""
    os.chown(device.socket, -1, OTHER.pw_gid)
    try:
        yield
    finally:
        os.chown(device.socket, -1, 0)


def ask(path: str, host="127.0.0.1", port=API, method="GET", **headers: str) -> tuple[int, str]:
    """Asks as OTHER."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    with contextlib.closing(http.client.HTTPConnection(host, port)) as connection:
        connection.sock = connection_of(OTHER.pw_uid, host, port)
        connection.request(method, path, headers=named)
        response = connection.getresponse()
        return response.status, response.read().decode()


def reply(port: int, greeting: bytes) -> bytes:
    """Returns the first bytes that OTHER gets."""
    with connection_of(OTHER.pw_uid, "127.0.0.1", port) as sock:
        try:
            sock.sendall(greeting)
            return sock.recv(1000)
        except ConnectionError:
            return b""


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_the_api_needs_a_key_or_the_sockets_group(device: Daemon, key: str, host: str) -> None:
    status, text = ask("/v1/models", host)
    assert (status, "coeld key add" in text, "usermod -aG coeld" in text) == (401, True, True)
    assert ask("/api/tags", host)[0] == ask("/api/delete", host, method="DELETE")[0] == 401
    assert ask("/healthz", host)[0] != 401
    assert ask("/v1/models", host, X_Api_Key=key)[0] == 200
    with in_the_group(device):
        assert ask("/v1/models", host)[0] == 200
        assert ask("/v1/models", host, X_Forwarded_For="127.0.0.1")[0] == 401
        assert ask("/v1/models", host, Host="site.example")[0] == 403
        assert ask("/keys", host)[0] == ask("/invite", host, method="POST")[0] == 403
    assert ask("/v1/models", host)[0] == 401


def test_the_ollama_command_is_told_of_the_group(device: Daemon) -> None:
    status, text = ask("/api/ps", User_Agent="ollama/0.24.0")
    assert (status, "usermod -aG coeld" in text) == (403, True)


def open_ports() -> list[bool]:
    """Returns whether OTHER is served at the broker, the server of weights and the engine."""
    return [
        reply(MQTT, connect("guest")).startswith(b"\x20\x02\0\0"),
        ask("/burst", port=BLOBS, method="PUT")[0] == 204,
        b"may use the socket" not in reply(DATA, bytes(64)),
    ]


def test_the_ports_for_devices_serve_only_the_sockets_group(device: Daemon) -> None:
    assert open_ports() == [False] * 3
    with in_the_group(device):
        assert open_ports() == [True] * 3


def test_another_accounts_broker_hears_nothing(neighbour: socket.socket, device: Daemon) -> None:
    device.wait(lambda status: "another account" in str(status["bus"]["links"]))
    assert first_bytes(neighbour) == b""


def test_allow_unencrypted_admits_any_account(tmp_path: Path) -> None:
    with listener_of(OTHER.pw_uid) as listener:
        [port], swarm = free_ports(1), {"neighbours": [f"127.0.0.1:{listener.getsockname()[1]}"]}
        network = {"allow_unencrypted": True, "blob_port": port}
        with running(one := Device(tmp_path / "a", tmp_path / "s", network=network, swarm=swarm)):
            one.wait()
            assert b"MQTT" in first_bytes(listener)
            assert ask("/burst", port=port, method="PUT")[0] == 204


NGINX = """daemon off; user %s; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t;
    uwsgi_temp_path t; scgi_temp_path t;
    server { listen 127.0.0.1:%d; location / { proxy_pass http://127.0.0.1:%d; } }
}"""


@pytest.mark.skipif(not shutil.which("nginx"), reason="nginx is not installed")
def test_behind_a_proxy_that_adds_no_header_a_key_is_needed(device, key, tmp_path: Path) -> None:
    [port] = free_ports(1)
    (tmp_path / "nginx.conf").write_text(NGINX % (OTHER.pw_name, port, API))
    command = ["nginx", "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"]
    with contextlib.ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        device.wait(lambda _: listens(port))
        client = stack.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{port}"))
        assert client.get("/v1/models").status_code == client.get("/api/tags").status_code == 401
        assert client.delete("/api/delete").status_code == 401
        assert client.get("/v1/models", headers={"X-Api-Key": key}).status_code == 200
