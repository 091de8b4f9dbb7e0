"""Asks over TCP, with and without keys. Record again after a change.

All connections use loopback. A proxy's header makes the daemon treat one as another machine's.
"""

import base64

from tests.harness.recorded.client import RecordingClient
from tests.harness.recorded.programs import MESSAGES, SHORT

REMOTE = {"X-Forwarded-For": "192.168.1.20"}
PAGE = {"Origin": "https://chat.example"}
GREEDY = {"temperature": 0, "options": SHORT}
"""A sampled answer may be empty, and would then lack some fields."""
CHAT = {"model": "tiny", "messages": MESSAGES, "max_tokens": 2, "stream": False} | GREEDY
CHAT_ROUTES = "POST /v1/chat/completions", "POST /v1/messages", "POST /api/chat"
COPY = {"source": "tiny", "destination": "by-key"}


def use_keys(client: RecordingClient) -> None:
    """Three keys exist meanwhile."""
    _without_any_key(client)
    rights = {"plain": {}, "manager": {"manage_models": True}, "owner": {"owner": True}}
    keys = {
        name: client.post("/keys", {"add": name} | own, f"{name} key")["key"]
        for name, own in rights.items()
    }
    _without_a_key(client)
    _with_a_key(client, keys["plain"])
    _with_rights(client, keys)
    for name in keys:
        client.post("/keys", {"remove": name}, f"remove {name} key")
    client.send_tcp("GET /v1/models", None, "refused removed key", REMOTE | _bearer(keys["plain"]))


def _bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"}


def _without_any_key(client: RecordingClient) -> None:
    for route in CHAT_ROUTES:
        client.send_tcp(route, CHAT, "local", {})
    client.send_tcp("GET /v1/models", None, "local, made-up key", _bearer("unused"))
    client.send_tcp("GET /v1/models", None, "local page", {"Origin": "http://localhost:3000"})
    client.send_tcp("GET /v1/models", None, "refused origin", PAGE)
    client.send_tcp("GET /v1/models", None, "refused host", {"Host": "chat.example"})
    client.send_tcp("GET /api/tags", None, "refused before the first key", REMOTE)


def _without_a_key(client: RecordingClient) -> None:
    for route in CHAT_ROUTES:
        client.send_tcp(route, CHAT, "refused missing key", REMOTE)
    client.send_tcp("POST /api/chat", CHAT, "refused wrong key", REMOTE | _bearer("wrong"))
    for path in "/", "/health", "/api/version", "/api/tags":
        client.send_tcp(f"GET {path}", None, "no key", REMOTE)
    client.send_tcp("POST /api/show", {"model": "tiny"}, "no key", REMOTE)
    for path in "/status", "/metrics", "/v1/models", "/api/ps":
        client.send_tcp(f"GET {path}", None, "refused missing key", REMOTE)
    preflight = REMOTE | PAGE | {"Access-Control-Request-Method": "POST"}
    client.send_tcp("OPTIONS /v1/chat/completions", None, "preflight", preflight)


def _with_a_key(client: RecordingClient, key: str) -> None:
    for route in CHAT_ROUTES:
        client.send_tcp(route, CHAT, "bearer key", REMOTE | _bearer(key))
    basic = base64.b64encode(f"any:{key}".encode()).decode()
    for case, headers in {
        "x-api-key": {"x-api-key": key},
        "basic key": {"Authorization": f"Basic {basic}"},
        "key of a page": PAGE | _bearer(key),
    }.items():
        client.send_tcp("GET /v1/models", None, case, REMOTE | headers)
    client.send_tcp("GET /api/tags", None, "bearer key", REMOTE | _bearer(key))


def _with_rights(client: RecordingClient, keys: dict[str, str]) -> None:
    plain, manager, owner = (REMOTE | _bearer(key) for key in keys.values())
    client.send_tcp("POST /api/copy", COPY, "refused plain key", plain)
    client.send_tcp("POST /api/copy", COPY, "manager key", manager)
    client.send_tcp("DELETE /api/delete", {"model": COPY["destination"]}, "owner key", owner)
    client.send_tcp("POST /invite", {}, "refused manager key", manager)
    client.send_tcp("GET /keys", None, "refused owner key", owner)
