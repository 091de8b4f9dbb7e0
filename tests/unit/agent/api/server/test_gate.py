"""Who passes the gate, and with which rights: real keys, and requests without a socket."""

import asyncio
import base64

import httpx
import pytest
from starlette.responses import JSONResponse

from coeld.agent.api.server import gate
from coeld.agent.api.server.gate import (
    ANONYMOUS,
    BY_OWNER,
    RESTRICTED,
    TENANT,
    Gate,
    origin_pattern,
)
from coeld.agent.api.server.keys import KeyRight, Keys
from coeld.agent.shared_state.replica import Replica

LOCAL, REMOTE = "127.0.0.1", "192.168.1.7"
ALLOWED, FOREIGN = "https://chat.example", "https://other.example"
PREFLIGHT = {"method": "OPTIONS", "origin": FOREIGN, "access_control_request_method": "POST"}


async def echo(scope, receive, send) -> None:
    """Answers with what the gate has added to the scope."""
    marks = {name: value for name, value in scope.items() if name.startswith("coeld.")}
    await JSONResponse(marks)(scope, receive, send)


class Accounts:
    """Gives all callers the same verdict, and counts them."""

    admits, asked = True, 0

    async def admits_caller(self, _sock) -> bool:
        self.asked += 1
        return self.admits


class GatedApp:
    def __init__(self, keys: Keys) -> None:
        self.keys, self.accounts = keys, Accounts()
        guarded = Gate(echo, [ALLOWED], keys, self.accounts)
        self._gate = lambda scope, *rest: guarded(scope | {"state": {"socket": None}}, *rest)

    def add_key(self, right: KeyRight = KeyRight.ASK) -> str:
        return asyncio.run(self.keys.add(right.name, right))

    def ask(self, client: str, path="/v1/models", method="GET", **headers: str) -> httpx.Response:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        server = LOCAL if client == LOCAL else "192.168.1.2"

        async def request() -> httpx.Response:
            transport = httpx.ASGITransport(self._gate, client=(client, 50000))
            async with httpx.AsyncClient(transport=transport) as http:
                return await http.request(method, f"http://{server}:8000{path}", headers=named)

        return asyncio.run(request())


@pytest.fixture
def app(tmp_path) -> GatedApp:
    return GatedApp(Keys(Replica(tmp_path), share=None))


def refusal(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json().get("error", {}).get("code")


def test_other_machines_and_clients_of_a_proxy_need_a_key(app) -> None:
    assert app.ask(LOCAL).status_code == app.ask(REMOTE, "/healthz").status_code == 200
    assert refusal(app.ask(REMOTE)) == (401, "invalid_api_key")
    app.add_key()
    assert refusal(app.ask(REMOTE, host="localhost")) == (401, "invalid_api_key")
    assert refusal(app.ask(LOCAL, x_forwarded_for=LOCAL)) == (401, "invalid_api_key")


def test_another_account_needs_a_key_and_is_not_looked_up_if_it_has_one(app, monkeypatch) -> None:
    monkeypatch.setattr(gate, "WRONG_KEY_S", 0)
    key, app.accounts.admits = app.add_key(), False
    assert app.ask(LOCAL, x_api_key=key).status_code == 200
    assert app.ask(LOCAL, "/healthz").status_code == 200
    assert app.accounts.asked == 0
    for path, headers in ("/v1/models", {}), ("/api/tags", {}), ("/status", {"x_api_key": "none"}):
        refused = app.ask(LOCAL, path, **headers)
        assert (refused.status_code, gate.JOIN_GROUP in refused.text) == (401, True)


def test_a_key_passes_in_each_form_until_it_is_removed(app, monkeypatch) -> None:
    monkeypatch.setattr(gate, "WRONG_KEY_S", 0)
    key = app.add_key()
    basic = (base64.b64encode(text.encode()).decode() for text in (f"any:{key}", f"{key}:"))
    forms = [
        {"authorization": f"Bearer {key}"},
        {"authorization": "Bearer other", "x_api_key": key},
        *({"authorization": f"Basic {each}"} for each in basic),
    ]
    tenants = {app.ask(REMOTE, **form).json()[TENANT] for form in forms}
    assert tenants == {app.keys.tenant_of(key)} == app.keys.tenants - {0}
    asyncio.run(app.keys.remove("ASK"))
    assert {refusal(app.ask(REMOTE, **form)) for form in forms} == {(401, "invalid_api_key")}


@pytest.mark.parametrize("client", [LOCAL, REMOTE])
@pytest.mark.parametrize("right", KeyRight)
def test_a_key_has_only_its_own_rights(app, client: str, right: KeyRight) -> None:
    key = {each: app.add_key(each) for each in KeyRight}[right]
    assert (RESTRICTED in app.ask(client, x_api_key=key).json()) == (right is KeyRight.ASK)
    assert app.ask(client, "/keys", "POST", x_api_key=key).status_code == 403
    for path in ("/invite", "/pair"):
        response = app.ask(client, path, "POST", x_api_key=key)
        if right is KeyRight.OWNER:
            assert BY_OWNER in response.json()
        else:
            assert refusal(response) == (403, "owner_key_needed")


def test_without_a_key_this_machine_manages_models_but_invites_nobody(app) -> None:
    for headers in ({}, {"origin": "http://localhost:3000"}, {"origin": "app://editor"}):
        assert app.ask(LOCAL, **headers).json() == {}
    assert app.ask(LOCAL, origin=ALLOWED).json() == {RESTRICTED: True}
    assert refusal(app.ask(LOCAL, "/invite", "POST")) == (403, "owner_key_needed")


@pytest.mark.parametrize("headers", [{"host": "other.example"}, {"origin": FOREIGN}, PREFLIGHT])
def test_a_foreign_page_is_refused_until_it_brings_a_key(app, headers: dict) -> None:
    refused = app.ask(LOCAL, **headers)
    assert refusal(refused) == (403, "forbidden_host")
    assert "access-control-allow-origin" not in refused.headers
    key = app.add_key()
    passed = app.ask(LOCAL, **headers, x_api_key="" if headers is PREFLIGHT else key)
    assert passed.status_code == (204 if headers is PREFLIGHT else 200)
    assert passed.headers.get("access-control-allow-origin") == headers.get("origin")


def test_once_there_are_keys_a_program_may_list_the_models_without_one(app) -> None:
    assert app.ask(REMOTE, "/api/tags").status_code == 401
    app.add_key()
    for headers in ({}, {"host": "pi.local"}):
        assert app.ask(REMOTE, "/api/tags", **headers).json() == {ANONYMOUS: True, RESTRICTED: True}
    for headers in ({"host": "other.example"}, {"origin": FOREIGN}):
        assert app.ask(REMOTE, "/api/tags", **headers).status_code == 401
    assert app.ask(LOCAL, "/api/tags").json() == {}


def test_of_two_keys_the_one_with_more_rights_counts(app) -> None:
    bearer, manager = f"Bearer {app.add_key()}", app.add_key(KeyRight.MANAGE_MODELS)
    assert RESTRICTED not in app.ask(REMOTE, authorization=bearer, x_api_key=manager).json()


@pytest.mark.parametrize(
    ("entry", "admitted", "refused"),
    [
        ("chrome-extension://*", "chrome-extension://abcdef", "https://chrome-extension"),
        ("https://*.example.com", "https://a.b.example.com", "https://a.example.com.test"),
        ("http://192.168.*", "http://192.168.1.7:3000", "http://192.168.example.com"),
        ("*://nas:*", "https://nas:8443", "https://mynas:8443"),
        ("https://Chat.example/", "https://chat.example", "https://chat-example"),
    ],
)
def test_an_entry_of_api_origins_matches_no_similar_name(entry, admitted, refused):
    assert origin_pattern(entry).fullmatch(admitted)
    assert not origin_pattern(entry).fullmatch(refused)
    assert origin_pattern("*").fullmatch(refused)
