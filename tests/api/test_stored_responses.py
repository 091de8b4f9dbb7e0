"""Two real daemons continue, read and delete each other's responses."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from typing import Any

import httpx
import pytest

from coeld.agent.api.stored_responses import PATH, StoredResponses
from coeld.trust import swarm_key
from lab.daemons.agents import DAEMON, running, serving
from lab.daemons.driver import free_ports, new_key
from tests.fakes.agents import Device

pytestmark = pytest.mark.swarm


@pytest.fixture(scope="module")
def pair(tiny_store, tmp_path_factory) -> Iterator[tuple[Device, Device]]:
    """The second has a key from before it joined."""
    folder, (mqtt, *ports), key = tmp_path_factory.mktemp("pair"), free_ports(3), new_key()
    with running(alone := Device(folder / "b", tiny_store.root)):
        alone.wait(bool)
        local_key = alone.request("POST", "/keys", {"add": "local"})[1]["key"]
    network, swarm = {"host": "localhost"}, {"neighbours": [f"127.0.0.1:{mqtt}"]}
    api_a, api_b = ({"tcp_port": port} for port in ports)
    a = Device(folder / "a", tiny_store.root, network=network | {"mqtt_port": mqtt}, api=api_a)
    b = Device(folder / "b", tiny_store.root, network=network, swarm=swarm, api=api_b)
    b.local_key = local_key
    for one, port in zip((a, b), ports, strict=True):
        one.url = f"http://127.0.0.1:{port}"
        (one.folder / "state").mkdir(mode=0o700, exist_ok=True)
        swarm_key.write(one.folder / "state", key)
    with running(a, b, command=DAEMON):
        for one in a, b:
            one.wait(lambda status: serving(status) and len(status["node"]["members"]) == 2)
        yield a, b


def respond(device: Device, status: int = 200, **fields: Any) -> Any:
    body = {"input": "Go on.", "max_output_tokens": 3, "temperature": 0} | fields
    code, answer = device.request("POST", "/v1/responses", body)
    assert code == status, answer
    return answer


def outcome(response: Any) -> tuple[int, Any]:
    return response["usage"]["input_tokens"], response["output"][0]["content"]


def test_a_conversation_goes_back_and_forth_as_it_would_on_one_member(pair) -> None:
    a, b = pair
    here = there = respond(a, input="The sea is wide.")
    for device in b, a:
        here = respond(a, previous_response_id=here["id"])
        there = respond(device, previous_response_id=there["id"])
        assert outcome(there) == outcome(here)
    items = [one["output"][0] for one in (here, respond(b))]
    named = [{"type": "item_reference", "id": item["id"]} for item in items]
    assert outcome(respond(b, input=named)) == outcome(respond(b, input=items))


def test_a_response_is_read_and_deleted_at_another_member(pair) -> None:
    a, b = pair
    first = respond(a)
    path = f"/v1/responses/{first['id']}"
    with ThreadPoolExecutor(40) as pool:
        assert [*pool.map(b.request, ["GET"] * 40, [path] * 40)] == [(200, first)] * 40
    assert b.request("DELETE", path)[1]["deleted"]
    for device in pair:
        assert device.request("GET", path)[0] == 404
        error = respond(device, 400, previous_response_id=first["id"])["error"]
        assert error["code"] == "previous_response_not_found"


def test_a_response_exists_only_for_the_key_that_has_asked_for_it(pair) -> None:
    a, b = pair
    keys = [b.request("POST", "/keys", {"add": name})[1]["key"] for name in ("one", "other")]
    clients = [(b, b.local_key), *product(pair, [*keys, None])]

    def call(device: Device, key: str | None, method: str, path: str = "", **body: Any) -> Any:
        options = {"base_url": device.url, "headers": {"x-api-key": key} if key else {}}
        body = {"input": "Go on.", "max_output_tokens": 3, "temperature": 0} | body
        with httpx.Client(trust_env=False, timeout=60, **options) as client:
            json = body if method == "POST" else None
            return client.request(method, f"/v1/responses{path}", json=json)

    for holder, owner in (b, b.local_key), (a, keys[0]), (b, None):
        stored = call(holder, owner, "POST").json()
        item = [{"type": "item_reference", "id": stored["output"][0]["id"]}]
        for device, key in sorted(clients, key=lambda client: client[1] == owner):
            replies = [
                call(device, key, "POST", previous_response_id=stored["id"]),
                call(device, key, "POST", input=item),
                call(device, key, "GET", f"/{stored['id']}"),
            ]
            if key != owner:
                replies.append(call(device, key, "DELETE", f"/{stored['id']}"))
            codes = [200] * 3 if key == owner else [400, 400, 404, 404]
            assert [reply.status_code for reply in replies] == codes
        assert call(b, owner, "DELETE", f"/{stored['id']}").status_code == 200


def test_a_lone_device_gives_no_response_to_whoever_reaches_its_port_for_weights() -> None:
    async def call() -> httpx.Response:
        transport = httpx.ASGITransport(StoredResponses("a" * 16, list, None).for_devices)
        async with httpx.AsyncClient(transport=transport, base_url="http://device") as client:
            return await client.put(PATH, json={"sender": "b" * 16, "tenant": 0})

    assert asyncio.run(call()).status_code == 403


def test_a_continued_conversation_outlives_its_first_member(pair) -> None:
    a, b = pair
    first = respond(a)
    second = respond(b, previous_response_id=first["id"])
    a.kill()
    assert b.request("GET", f"/v1/responses/{first['id']}")[0] in (404, 503)
    b.wait(lambda _: b.request("GET", f"/v1/responses/{first['id']}")[0] == 404)
    b.wait(serving)
    assert outcome(respond(b, previous_response_id=second["id"]))[0] > outcome(second)[0]
