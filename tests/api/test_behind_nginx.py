"""Two encrypted daemons with the settings of deploy/agent.toml, behind a plain nginx."""

import os
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from coeld.host.saved_prompts import FOLDER
from coeld.sizing.context import PAGE_TOKENS
from coeld.store.store import Store
from coeld.trust import swarm_key
from lab.daemons.agents import ROOT, Daemon, alive, running, serving
from lab.daemons.driver import free_ports, new_key
from lab.models.importing import import_file
from lab.models.tiny_gguf import write_tiny_llama
from lab.waiting import until

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
pytestmark = [
    pytest.mark.swarm,
    pytest.mark.slow,
    pytest.mark.skipif(not NGINX, reason="nginx is not installed: scripts/test --all --install"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give nginx its own account"),
]
MARKER = "canary-4711"
TEMPORARY = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"


@contextmanager
def nginx(folder: Path, ports: dict[int, int]) -> Iterator[None]:
    """Pass each of these ports on to its daemon's."""
    servers = (
        f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{to}; }} }}"
        for port, to in ports.items()
    )
    paths = (f"{kind}_temp_path {folder}/{kind};" for kind in TEMPORARY)
    folder.mkdir()
    (config := folder / "nginx.conf").write_text(
        f"daemon off; pid {folder}/pid; error_log stderr; events {{}}\n"
        f"http {{ access_log off; {' '.join([*paths, *servers])} }}"
    )
    with subprocess.Popen([NGINX, "-e", "stderr", "-c", config]) as process:
        try:
            until((folder / "pid").exists, "nginx does not start")  # it listens by then
            yield
        finally:
            process.terminate()


def deployed(folder: Path, source: Path, port: int) -> Daemon:
    settings = tomllib.loads((ROOT / "deploy/agent.toml").read_text())
    device = Daemon(folder, folder / "store", **settings)
    device.set(api={"tcp_port": port}, network={"host": "localhost"}, memory={"budget_mb": 200})
    import_file(Store(folder / "store"), source, "tiny")
    return device


def test_clients_need_a_key_share_nothing_and_leave_nothing_behind(tmp_path: Path) -> None:
    mqtt, *ports = free_ports(5)
    proxied, key = dict(zip(ports[:2], ports[2:], strict=True)), new_key()
    source = write_tiny_llama(tmp_path / "tiny.gguf", layers=3, context=2048)
    a, b = (deployed(tmp_path / f"pi{port}", source, port) for port in proxied.values())
    a.set(network={"mqtt_port": mqtt})
    b.set(swarm={"neighbours": [f"127.0.0.1:{mqtt}"]})
    for one in a, b:
        one.state.mkdir(mode=0o700)
        swarm_key.write(one.state, key)
    chat = {"messages": [{"role": "user", "content": f"The code is {MARKER}. " * 20}]}

    def call(port: int, method: str, path: str, body: dict, key: str = "") -> httpx.Response:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        url, options = f"http://127.0.0.1:{port}{path}", {"timeout": 120, "trust_env": False}
        return httpx.request(method, url, json=body, headers=headers, **options)

    def usage(port: int, key: str) -> tuple[int, int, str]:
        reply = call(port, "POST", "/v1/chat/completions", chat | {"max_tokens": 2}, key)
        found = reply.raise_for_status().json()["usage"]
        coordinator = found["x_coeld"]["coordinator"]
        return found["prompt_tokens_details"]["cached_tokens"], found["prompt_tokens"], coordinator

    with running(a, b), nginx(tmp_path / "nginx", proxied):
        for one in a, b:
            one.wait(lambda status: serving(status) and alive(status) == 2)
        for port in proxied:
            assert call(port, "POST", "/v1/chat/completions", chat).status_code == 401
            assert call(port, "DELETE", "/api/delete", {"model": "tiny"}).status_code == 401
        first, second = proxied
        for name in "alice", "bob":
            key = a.request("POST", "/keys", {"add": name})[1]["key"]
            cached, tokens, coordinator = usage(first, key)
            assert cached == 0
            cached, _, chosen = usage(first, key)
            in_pages = tokens - tokens % PAGE_TOKENS  # another member gets only whole pages
            assert cached == (tokens - 1 if chosen == coordinator else in_pages) >= 256
            assert usage(second, key)[0] >= 256, "it finds its own prompt on the other member"
        for one in a, b:
            assert one.stop()[0] == 0
    for one in a, b:
        assert not (one.state / FOLDER).exists(), "its pages would hold the marker in another form"
        files = (path for path in one.folder.rglob("*") if path.is_file())
        assert not [path for path in files if MARKER.encode() in path.read_bytes()]
