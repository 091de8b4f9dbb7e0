"""Who may ask over TCP: this machine, its pages, and whoever has a key, from anywhere."""

import base64
import contextlib
import http.client
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import httpx
import pytest

from coeld.agent.api.server.sockets import IN_PODMAN
from lab.daemons.agents import UnixConnection, running
from lab.daemons.driver import free_ports
from lab.network import missing, namespaces
from tests.fakes.agents import Device
from tests.harness.fake_device import coeld, serving_device

pytestmark = pytest.mark.swarm

PORT, OTHER_PORT = free_ports(2)
LAN_ADDRESS = "10.9.0.1"
PAGE = "https://notes.example"
FOREIGN = "https://chat.example"


@pytest.fixture(scope="module")
def has_network() -> Iterator[bool]:
    """With root, these tests run in a network namespace that has LAN_ADDRESS."""
    if missing("ip"):
        yield False
        return
    with namespaces.inside(namespace := namespaces.make()):
        os.close(namespace)
        subprocess.run(["ip", "address", "add", f"{LAN_ADDRESS}/32", "dev", "lo"], check=True)
        yield True


@pytest.fixture
def lan(has_network: bool) -> str:
    return LAN_ADDRESS if has_network else pytest.skip("a LAN address needs root and iproute2")


@pytest.fixture(scope="module")
def device(tmp_path_factory: pytest.TempPathFactory, has_network: bool) -> Iterator[Device]:
    api = {"tcp_port": PORT, "listen": ["0.0.0.0", "::1"], "origins": [PAGE + "/"]}
    with serving_device(tmp_path_factory.mktemp("gate"), api=api) as one:
        yield one


@pytest.fixture(scope="module")
def key(device: Device) -> str:
    done = coeld(device, "key", "add", "Home Assistant")
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def ask(
    method: str = "GET",
    path: str = "/v1/models",
    host: str = "127.0.0.1",
    body: str = "",
    **headers: str,
) -> tuple[int, http.client.HTTPMessage, str]:
    """Underscores in names of headers are hyphens. X-Forwarded-For makes it another machine's."""
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    with contextlib.closing(http.client.HTTPConnection(host, PORT, 60)) as connection:
        connection.request(method, path, body, named)
        response = connection.getresponse()
        return response.status, response.headers, response.read().decode()


def test_this_machine_needs_no_key_by_any_of_its_addresses(device: Device, lan: str) -> None:
    for host in ("127.0.0.1", "::1"):
        assert ask(host=host)[0] == 200
    assert ask(host=lan)[0] == (401 if IN_PODMAN else 200)
    assert ask(Host="host.docker.internal:11434")[0] == 200
    assert ask(Authorization="Bearer none")[0] == 200  # clients insist on sending something


def test_another_machine_needs_a_key(device: Device, key: str) -> None:
    status, _, text = ask(X_Forwarded_For="192.0.2.7")
    assert (status, "coeld key add" in text) == (401, True)
    assert json.loads(text)["error"]["code"] == "invalid_api_key"
    assert ask(X_Forwarded_For="192.0.2.7", Authorization="Bearer nonsense")[0] == 401
    assert ask(X_Forwarded_For="192.0.2.7", Authorization=f"Bearer {key}")[0] == 200
    assert ask(Host="kitchen.example", Authorization=f"Bearer {key}")[0] == 200


def test_keys_are_listed_by_name_kept_as_hashes_and_removed(device: Device) -> None:
    one = coeld(device, "key", "add", "phone").stdout.strip()
    assert "phone" in coeld(device, "key", "list").stdout.splitlines()
    assert one not in (device.folder / "state/keys.json").read_text()
    again = coeld(device, "key", "add", "phone")
    assert (again.returncode, "Remove it first" in again.stderr) == (1, True)
    assert ask(X_Forwarded_For="192.0.2.7", Authorization=f"Bearer {one}")[0] == 200
    assert coeld(device, "key", "remove", "phone").returncode == 0
    assert ask(X_Forwarded_For="192.0.2.7", Authorization=f"Bearer {one}")[0] == 401
    assert "no key 'phone'" in coeld(device, "key", "remove", "phone").stderr


def test_keys_cannot_be_made_over_tcp(device: Device, key: str) -> None:
    for path in ("/keys", "//keys/"):
        assert ask("POST", path, Authorization=f"Bearer {key}")[0] == 403


def test_pages_may_ask_if_they_are_admitted_or_have_a_key(device: Device, key: str) -> None:
    status, headers, _ = ask(Origin=PAGE)
    assert (status, headers["access-control-allow-origin"]) == (200, PAGE)
    status, _, text = ask(Origin=FOREIGN)
    assert (status, f'origins = ["{FOREIGN}"]' in json.loads(text)["error"]["message"]) == (
        403,
        True,
    )
    status, headers, _ = ask(Origin=FOREIGN, Authorization=f"Bearer {key}")
    assert (status, headers["access-control-allow-origin"]) == (200, FOREIGN)


def test_a_browser_that_asks_before_a_page_does_is_answered(device: Device, key: str) -> None:
    wanted = {
        "Access_Control_Request_Method": "POST",
        "Access_Control_Request_Headers": "authorization,x-stainless-os",
        "Access_Control_Request_Private_Network": "true",
    }
    for origin in (PAGE, FOREIGN):  # who has a key can send it with the request itself only
        status, headers, _ = ask("OPTIONS", "/v1/chat/completions", Origin=origin, **wanted)
        assert (status, headers["access-control-allow-origin"]) == (204, origin)
        assert headers["access-control-allow-headers"] == "authorization,x-stainless-os"
        assert headers["access-control-allow-private-network"] == "true"


def test_a_page_cannot_ask_before_it_is_admitted_where_there_are_no_keys(tmp_path: Path) -> None:
    one = Device(tmp_path / "one", tmp_path / "store", api={"tcp_port": OTHER_PORT})
    with running(one):
        one.wait(lambda _: True)
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", OTHER_PORT, 60)
        ) as connection:
            headers = {"Origin": FOREIGN, "Access-Control-Request-Method": "POST"}
            connection.request("OPTIONS", "/v1/completions", headers=headers)
            response = connection.getresponse()
            assert response.status == 403
            assert "access-control-allow-origin" not in response.headers
            response.read()
            connection.request("GET", "/api/tags", headers={"X-Forwarded-For": "192.0.2.7"})
            assert connection.getresponse().status == 401


def test_slashes_too_many_and_a_forgotten_v1_do_no_harm(device: Device) -> None:
    for path in ("//v1/models", "/v1/models/", "/v1//models//tiny/", "/models", "/v1/v1/models"):
        assert ask(path=path)[0] == 200


def test_a_damaged_file_of_keys_stops_nobody_on_this_machine(tmp_path: Path) -> None:
    one = Device(tmp_path / "one", tmp_path / "store")
    (tmp_path / "one/state").mkdir(parents=True)
    (tmp_path / "one/state/keys.json").write_text('{"half": ')
    with running(one):
        one.wait(lambda _: True)
        assert "only the swarm's API keys" in one.log
        assert coeld(one, "key", "add", "new").returncode == 0


remote = partial(ask, X_Forwarded_For="192.168.2.7")


def test_the_key_may_come_as_x_api_key(device: Device, key: str) -> None:
    assert remote(X_Api_Key=key)[0] == 200
    assert remote(X_Api_Key=key, Authorization="Bearer none")[0] == 200


def test_refusals_have_the_format_of_the_protocol(device: Device) -> None:
    status, _, text = remote("POST", "/v1/messages")
    assert (status, json.loads(text)["error"]["type"]) == (401, "authentication_error")
    status, _, text = ask(path="/api/tags", Origin=FOREIGN)
    assert (status, type(json.loads(text)["error"])) == (403, str)


def test_desktop_apps_need_no_key_on_this_machine_only(device: Device) -> None:
    for origin in ("app://obsidian.md", "tauri://app", "vscode-webview://1a2b"):
        status, headers, _ = ask(Origin=origin)
        assert (status, headers["access-control-allow-origin"]) == (200, origin)
        assert remote(Origin=origin)[0] == 401
    assert ask(Origin="null")[0] == 403


def test_another_machine_discovers_the_model_without_a_key(device: Device, key: str) -> None:
    assert json.loads(remote(path="/api/version")[2]).keys() == {"version"}
    (model,) = json.loads(remote(path="/api/tags", Host="pi.local:11434")[2])["models"]
    assert model.keys() == {"name", "model", "details", "capabilities", "digest"}
    shown = json.loads(remote("POST", "/api/show", body=json.dumps(model))[2])
    assert shown["capabilities"] == ["completion", "tools"]
    (known,) = json.loads(remote(path="/api/tags", X_Api_Key=key)[2])["models"]
    assert len(model["digest"]) == 64
    assert model["digest"] != known["digest"]


def test_only_the_ollama_command_gets_a_403_for_its_missing_key(device: Device, key: str) -> None:
    command = "ollama/0.24.0 (arm64 linux) Go/go1.26.0"
    status, _, text = remote(path="/api/ps", User_Agent=command)
    assert status == 403
    assert f"ssh -N -L 11434:127.0.0.1:{PORT}" in json.loads(text)["error"]
    assert remote(path="/v1/models", User_Agent=command)[0] == 401
    assert remote(path="/api/ps", User_Agent="ollama-python/0.6.1 (x86_64 linux)")[0] == 401


@pytest.fixture
def laptop(lan: str) -> Iterator[int]:
    """Yields the network namespace of another machine, which reaches the device at 10.9.1.1."""
    namespace = namespaces.make()
    peer = f"peer name eth0 netns /proc/{os.getpid()}/fd/{namespace}"

    def ip(*lines: str) -> None:
        subprocess.run(["ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)

    ip(f"link add cable up type veth {peer}", "address add 10.9.1.1/24 dev cable")
    with namespaces.inside(namespace):
        ip("address add 10.9.1.2/24 dev eth0", "link set eth0 up")
    yield namespace
    os.close(namespace)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("ollama"), reason="needs the ollama command")
def test_the_ollama_command_lists_models_and_says_how_to_connect(device, key, laptop, tmp_path):
    def run(*words: str) -> subprocess.CompletedProcess[str]:
        env = os.environ | {"OLLAMA_HOST": f"10.9.1.1:{PORT}", "HOME": str(tmp_path)}
        with namespaces.inside(laptop):
            return subprocess.run(
                ["ollama", *words], env=env, input="", capture_output=True, text=True
            )

    assert "tiny:latest" in run("list").stdout
    for words in ("run", "tiny", "Hello"), ("ps",), ("pull", "tiny"):
        done = run(*words)
        assert (done.returncode, "ssh -N -L" in done.stderr) == (1, True), done


def test_a_proxy_opens_discovery_only_to_nearby_clients(device: Device, key: str) -> None:
    for headers, status in (
        ({"X_Forwarded_For": "100.101.1.2"}, 200),
        ({"Forwarded": 'for="[fd7a:115c:a1e0::1]:4711";proto=https'}, 200),
        ({"Forwarded": 'for="[2001:db8::1]:4711";by=10.0.0.1'}, 401),
        ({"X_Forwarded_For": "10.0.0.2, 203.0.113.7:4711"}, 401),
        ({"Via": "1.1 Caddy"}, 401),
    ):
        assert ask(path="/api/tags", Host="pi.local", **headers)[0] == status, headers


def test_a_public_address_discovers_models_only_on_a_local_link(device, key, lan: str) -> None:
    def status(**headers: str) -> int:
        with contextlib.closing(http.client.HTTPConnection(lan, PORT, 60, (public, 0))) as client:
            client.request("GET", "/api/tags", headers=headers)
            return client.getresponse().status

    def ip(words: str) -> None:
        subprocess.run(["ip", *words.split()], check=True)

    public = "198.51.100.7"
    ip(f"route add local {public} dev lo")
    assert status() == status(Forwarded="for=10.0.0.2") == 401
    ip("address add 198.51.100.1/24 dev lo")
    assert status() == 200
    ip("address del 198.51.100.1/24 dev lo")


def test_discovery_opens_nothing_else(device: Device, key: str) -> None:
    for path in ("/api/ps", "/v1/models", "/status", "/gossip", "/auction"):
        assert remote(path=path)[0] == 401
    for path in ("/api/chat", "/api/embed", "/api/pull", "/tokenize", "/v1/messages/count_tokens"):
        assert remote("POST", path)[0] == 401
    for headers in ({"Origin": FOREIGN}, {"Host": "chat.example"}, {"X_Api_Key": "wrong"}):
        assert remote(path="/api/tags", **headers)[0] == 401
    assert remote("POST", "/api/show", body=" " * 5000)[0] == 413


def test_a_damaged_model_is_explained_but_not_to_strangers(device: Device, key: str) -> None:
    models = device.folder.parent / "store/models"
    (models / "other.json").write_bytes((models / "tiny.json").read_bytes())
    body = '{"model": "Other:latest"}'
    status, _, text = ask("POST", "/api/show", body=body)
    assert (status, "coeld model rm other" in text) == (503, True)
    status, _, text = remote("POST", "/api/show", body=body)
    assert (status, "other.json" in text) == (404, False)


PROXY_HEADERS = {
    "X-Forwarded-For": "127.0.0.1",
    "Forwarded": "for=192.0.2.7;proto=https",
    "X-Real-IP": "192.0.2.7",
    "X-Forwarded-Proto": "https",
    "X-Forwarded-Host": "",
    "Via": "1.1 Caddy",
    "CF-Connecting-IP": "192.0.2.7",
    "True-Client-IP": "192.0.2.7",
    "X-Envoy-External-Address": "192.0.2.7",
    "Tailscale-User-Login": "someone",
}


@pytest.mark.parametrize(("name", "value"), PROXY_HEADERS.items())
def test_a_forwarded_request_needs_a_key_wherever_it_arrives(
    device: Device, has_network: bool, name: str, value: str
) -> None:
    for host in ("127.0.0.1", "::1", *[LAN_ADDRESS] * has_network):
        assert ask("DELETE", "/api/delete", host, **{name: value})[0] == 401, host
    with contextlib.closing(UnixConnection(device.socket)) as connection:
        connection.request("DELETE", "/api/delete", headers={name: value})
        assert connection.getresponse().status == 401


NGINX = """daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t;
    uwsgi_temp_path t; scgi_temp_path t;
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header Host $host;
    server { listen unix:%s; %s }
}"""


@pytest.mark.skipif(not shutil.which("nginx"), reason="nginx is not installed")
def test_behind_nginx_a_key_is_needed_and_opens_no_local_route(
    device: Device, key: str, lan: str, tmp_path: Path
) -> None:
    targets = {
        "loopback": f"127.0.0.1:{PORT}",
        "ipv6": f"[::1]:{PORT}",
        "lan": f"{lan}:{PORT}",
        "socket": f"unix:{device.socket}:",
    }
    routes = " ".join(f"location /{n}/ {{ proxy_pass http://{to}/; }}" for n, to in targets.items())
    front = tmp_path / "front"
    (tmp_path / "nginx.conf").write_text(NGINX % (front, routes))
    command = ["nginx", "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"]
    with contextlib.ExitStack() as stack:
        stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        device.wait(lambda _: front.exists())
        transport = httpx.HTTPTransport(uds=str(front), retries=3)
        client = stack.enter_context(httpx.Client(transport=transport, base_url="http://localhost"))
        keyed = {"Authorization": f"Bearer {key}"}
        for name in targets:
            assert client.get(f"/{name}/healthz").status_code == 200, name
            assert client.get(f"/{name}/v1/models").status_code == 401, name
            assert client.get(f"/{name}/v1/models", headers=keyed).status_code == 200, name
            assert client.delete(f"/{name}/api/delete").status_code == 401, name
            assert client.delete(f"/{name}/api/delete", headers=keyed).status_code == 403, name
            for route in ("keys", "invite", "remove", "leave", "pause", "resume"):
                assert client.post(f"/{name}/{route}", headers=keyed).status_code == 403, route


def test_the_health_check_needs_no_key(device: Device) -> None:
    status, _, text = remote(path="/healthz", Host="10.42.0.7:8000")
    assert (status, json.loads(text)) == (200, {"ok": True, "model": True})


def test_the_key_may_be_in_the_url(device: Device, key: str) -> None:
    for login in (f"any:{key}", f":{key}", key):
        url = f"http://{login}@127.0.0.1:{PORT}/v1/models"
        assert httpx.get(url, headers={"X-Real-IP": "192.0.2.7"}).status_code == 200, login
    wrong = base64.b64encode(b"any:\xffwrong").decode()
    assert remote(Authorization=f"Basic {wrong}", X_Api_Key=key)[0] == 200
    assert remote(Authorization="Basic \xe4=")[0] == 401


def test_the_root_is_the_page_for_browsers_and_a_sign_of_life_for_programs(device: Device) -> None:
    assert remote(path="/")[2] == remote(path="/", Accept="*/*")[2] == "Ollama is running"
    assert remote("HEAD", "/")[0] == 200
    _, headers, text = remote(path="/", Accept="text/html,*/*;q=0.8")
    assert ("<html" in text, headers["vary"]) == (True, "Accept")
    assert headers["content-security-policy"].endswith(f"; frame-ancestors {PAGE}")


def test_only_an_owner_key_adds_devices_and_phones_and_it_opens_nothing_else(
    device: Device, key: str, lan: str
) -> None:
    def bearer(secret: str) -> dict[str, str]:
        return {"Authorization": f"Bearer {secret}"}

    owner = bearer(coeld(device, "key", "add", "me", "--owner").stdout.strip())
    manager = device.request("POST", "/keys", {"add": "manager", "manage_models": True})[1]["key"]
    wanted = {"name": "tablet", "page": f"http://localhost:{PORT}/"}
    body = json.dumps(wanted | {"owner": True, "manage_models": True})
    status, _, text = remote("POST", "/pair", body=body, **owner)
    page, _, phone = json.loads(text)["url"].partition("#key=")
    assert (status, page) == (200, f"http://{lan}:{PORT}/")
    assert ask("DELETE", "/api/delete", **bearer(phone))[0] == 403

    origins = ({"Origin": one} for one in (f"http://127.0.0.1:{PORT}", PAGE, FOREIGN, "app://x"))
    for headers in ({}, *origins, *map(bearer, (key, manager, phone, "owner:"))):
        for path in ("/invite", "/pair", "//invite/", "/%70air"):
            assert ask("POST", path, body=body, **headers)[0] == 403, (path, headers)
    assert remote("POST", "/invite")[0] == 401
    for route in ("keys", "join", "remove", "leave", "pause", "tokens/create", "tokens/list"):
        assert ask("POST", f"/{route}", body="{}", **owner)[0] == 403, route

    for bad in ({}, {"name": ""}, {"name": "new", "page": "javascript:1"}, {"page": "http://[/"}):
        assert ask("POST", "/pair", body=json.dumps(wanted | bad), **owner)[0] == 400, bad
    keys = device.request("GET", "/keys")[1]
    assert (keys["owner"], "new" in keys["names"]) == (["me"], False)
    device.request("POST", "/keys", {"remove": "me"})
    assert ask("POST", "/pair", body=body, **owner)[0] == 403
