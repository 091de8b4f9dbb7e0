"""Controls access over TCP and through proxies. The unix socket is private by its file's mode.

- Whoever brings a key may, from anywhere, also a web page: no page of strangers knows one.
- Without a key only this machine may, and only with an account that may use the unix socket. A
  proxy has an account of its own, so its clients need a key even if it adds no header.
- Such a request must use one of this machine's names: a web page can make a browser look up the
  page's own name as 127.0.0.1 and then talk to local servers as if it were one of their pages
  (DNS rebinding); the Host header gives it away.
- Any page may post plain text to any server, though not read the answer; the Origin header gives
  that away. Pages of this machine, desktop apps and those of api.origins may ask.
- VS Code sends no key while it discovers Ollama's models. Once the device has keys, machines of
  its network may use those three routes without one; they compute nothing and say little.
- Models are installed and removed only with a key made for it, or without any key by programs and
  pages of this machine. A page of api.origins is not one of these.
- Devices are invited and phones get keys only with an owner key, also from this machine. Only the
  unix socket makes such a key, or any key with further rights.
"""

import asyncio
import base64
import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coeld.agent.api.failures import for_path, plain
from coeld.agent.api.server.keys import Keys
from coeld.agent.api.server.nearby import is_nearby
from coeld.agent.api.server.sockets import Caller, caller_of, unmapped
from coeld.agent.support.account_check import AccountCheck

NAMES: Final = frozenset(
    ("127.0.0.1", "::1", "localhost", "host.docker.internal", "host.containers.internal")
)
"""This machine has these names, on it and in its containers. Nobody else can own them."""
OWN: Final = Caller.SOCKET, Caller.LOCAL
"""These callers need no key."""
WRONG_KEY_S: Final = 1.0
"""The answer to a wrong key is delayed this long."""
PREFLIGHT_S: Final = 600
"""A browser may cache the answer to a preflight this long."""
OPEN: Final = re.compile(r"/|/page/.*|/healthz|(/v1)?/health")
"""These hold no secret: the page, which asks people for the key, and the health checks."""
APP_ORIGINS: Final = ("app://", "tauri://", "vscode-webview://", "vscode-file://")
"""Installed desktop apps have these origins; a website cannot."""
DISCOVERY: Final = frozenset(("GET /api/version", "GET /api/tags", "POST /api/show"))
LAN_NAME: Final = re.compile(r"[^.]+(\.(local|lan|internal|home\.arpa))?")
"""Matches host names outside the public DNS, which a website cannot use for DNS rebinding."""
ANONYMOUS: Final = "coeld.anonymous"
"""This is present in the scope of a discovery request from another machine without a key."""
RESTRICTED: Final = "coeld.restricted"
"""This is present in the scope of a request that may not install or remove models."""
TENANT: Final = "coeld.tenant"
"""The scope of a request with a valid key has `GenerationRequest.tenant` under this name."""
OWNER_PATHS: Final = frozenset(("/invite", "/pair"))
BY_OWNER: Final = "coeld.by_owner"
"""This is present in the scope of a request for one of OWNER_PATHS that has an owner key."""
OWNER_KEY_NEEDED: Final = (
    "Adding a device or a phone needs an owner key. `coeld key add NAME --owner`, on the device "
    "that is asked, prints one."
)
OLLAMA_AGENT: Final = "ollama/"
"""Ollama's command has this User-Agent, and its Python and JavaScript libraries do not. It hides
the text of a 401, and asks the user to sign in to ollama.com."""
GET_KEY: Final = "`coeld key add NAME`, on any member, prints one to send as API key."
JOIN_GROUP: Final = (
    "A user of this device needs no key as a member of the group that owns the daemon's socket. "
    "For the service: `sudo usermod -aG coeld USER`. Never add a proxy's account."
)


class Gate:
    """Lets a request pass, or refuses it with an error that says what would let it."""

    def __init__(
        self, app: ASGIApp, origins: Iterable[str], keys: Keys, accounts: AccountCheck
    ) -> None:
        self._app, self._keys, self._accounts = app, keys, accounts
        self._origins = [*map(origin_pattern, origins)]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Headers(scope=scope)
        caller = await self._caller(scope, headers)
        if self._is_discovery(scope, headers, caller):
            await self._app({**scope, ANONYMOUS: True, RESTRICTED: True}, receive, send)
            return
        asked = headers.get("access-control-request-method") if scope["method"] == "OPTIONS" else ""
        refusal = await self._refusal(scope, headers, caller, preflight=bool(asked))
        if scope["path"] in OWNER_PATHS and not (refusal or asked):
            if any(map(self._keys.owns, _keys_in(headers))):
                scope = {**scope, BY_OWNER: True}
            else:
                code = "owner_key_needed"
                refusal = plain(403, OWNER_KEY_NEEDED, "invalid_request_error", code=code)
        refusal = refusal and for_path(scope["path"], refusal)
        origin = headers.get("origin")
        if origin is not None and (self._keys.names or not refusal):
            send = _readable_by(origin, send)
        if not self._manages(scope, headers, caller):
            scope = {**scope, RESTRICTED: True}
        if key := next(filter(self._keys.opens, _keys_in(headers)), None):
            scope = {**scope, TENANT: self._keys.tenant_of(key)}
        if refusal:
            await refusal(scope, receive, send)
        elif asked:
            await _preflight(headers)(scope, receive, send)
        else:
            await self._app(scope, receive, send)

    async def _caller(self, scope: Scope, headers: Headers) -> Caller:
        """An account is looked up only if the answer depends on it, because that may wait for a
        disk."""
        if (caller := caller_of(scope)) is not Caller.LOCAL:
            return caller
        if OPEN.fullmatch(scope["path"]) or any(map(self._keys.opens, _keys_in(headers))):
            return Caller.OTHER_ACCOUNT
        admitted = await self._accounts.admits_caller(scope["state"]["socket"])
        return Caller.LOCAL if admitted else Caller.OTHER_ACCOUNT

    def _manages(self, scope: Scope, headers: Headers, caller: Caller) -> bool:
        """A key decides, if there is one, whoever has made the connection."""
        if keys := [key for key in _keys_in(headers) if self._keys.opens(key)]:
            return any(map(self._keys.manages, keys))
        names, origin = _names(scope), headers.get("origin")
        own = origin is None or origin.startswith(APP_ORIGINS) or _host(origin) in names
        return own and caller in OWN and _host(f"//{headers.get('host', '')}") in names

    def _is_discovery(self, scope: Scope, headers: Headers, caller: Caller) -> bool:
        """Another account may be a proxy that does not say how near its client is."""
        if f"{scope['method']} {scope['path']}" not in DISCOVERY or not self._keys.names:
            return False
        if caller is not Caller.REMOTE or _keys_in(headers) or "origin" in headers:
            return False
        host = _host(f"//{headers.get('host', '')}")
        return (host in _names(scope) or bool(LAN_NAME.fullmatch(host))) and is_nearby(scope)

    async def _refusal(
        self, scope: Scope, headers: Headers, caller: Caller, preflight: bool
    ) -> JSONResponse | None:
        """Return the refusal, or None if the request may pass. A preflight carries no key, so it
        passes if there are any."""
        if scope["path"].partition("/keys")[0] == "":
            return _refuse(403, "keys are made and removed on the device itself, with `coeld key`.")
        keys = _keys_in(headers)
        if OPEN.fullmatch(scope["path"]) or (preflight and self._keys.names):
            return None
        if any(map(self._keys.opens, keys)):
            return None
        if caller not in OWN:
            is_remote = caller is Caller.REMOTE
            remedy = GET_KEY if is_remote else f"{GET_KEY} {JOIN_GROUP}"
            if keys:
                await asyncio.sleep(WRONG_KEY_S)
                unknown = f"this key is not known here, or was removed. {remedy}"
                return _refuse(401, self._keys.lockout or unknown)
            agent = headers.get("user-agent", "")
            if agent.startswith(OLLAMA_AGENT) and scope["path"].startswith("/api/"):
                return _refuse(403, _ollama_advice(scope, is_remote))
            who = "other machines, containers" if is_remote else "other accounts of this device"
            return _refuse(401, f"{who} and requests through a proxy need a key. {remedy}")
        if error := self._host_or_origin_error(headers, _names(scope)):
            return _refuse(403, error)
        return None

    def _host_or_origin_error(self, headers: Headers, names: frozenset[str]) -> str:
        """Return what is wrong with the Host or Origin header, or an empty text."""
        host, origin = headers.get("host", ""), headers.get("origin")
        if _host(f"//{host}") not in names:
            return (
                "without a key this port answers only to this machine's own names, such as "
                f"localhost, not to {host!r}. {GET_KEY}"
            )
        if origin is None or origin.startswith(APP_ORIGINS):
            return ""
        if _host(origin) in names or any(one.fullmatch(origin) for one in self._origins):
            return ""
        return (
            f"pages of {origin!r} are not allowed. Allow them in agent.toml, with [api] origins = "
            f'["{origin}"], or give them a key. {GET_KEY}'
        )


def origin_pattern(entry: str) -> re.Pattern[str]:
    """Compile an entry of api.origins. A `*` in an address or port matches only numbers, so that
    http://192.168.* does not admit http://192.168.example.com."""
    first, *rest = re.split(r"\*+", entry.rstrip("/"))
    pattern = re.escape(first)
    for text in rest:
        is_number = pattern.endswith((".", ":")) and not re.search("[a-zA-Z]", text)
        pattern += ("[0-9.:]+" if is_number else ".*") + re.escape(text)
    return re.compile(pattern, re.IGNORECASE)


def _names(scope: Scope) -> frozenset[str]:
    """Return this machine's names, including the address at which the request arrived."""
    address, port = scope.get("server") or ("", None)
    return NAMES if port is None else NAMES | {unmapped(address)}


def _ollama_advice(scope: Scope, is_remote: bool) -> str:
    if not is_remote:
        return f"this account needs a key, which the ollama command cannot send. {JOIN_GROUP}"
    port = (scope.get("server") or ("", None))[1] or "PORT"
    return (
        "other machines need a key, which the ollama command cannot send. Run it on the device, or "
        f"open a tunnel with `ssh -N -L 11434:127.0.0.1:{port} USER@DEVICE` and unset OLLAMA_HOST."
    )


def _keys_in(headers: Headers) -> list[str]:
    """Anthropic's clients send `x-api-key`, sometimes beside a bearer token."""
    values = (headers.get(name, "").split() for name in ("authorization", "x-api-key"))
    return [
        _basic_key(words[-1]) if words[0].lower() == "basic" else words[-1]
        for words in values
        if words
    ]


def _basic_key(credentials: str) -> str:
    """Return the password of http://any:KEY@host, or the user name of http://KEY@host."""
    try:
        user, _, password = base64.b64decode(credentials).decode("latin-1").partition(":")
    except ValueError:
        return credentials
    return password or user


def _host(url: str) -> str:
    """Return the URL's host in lower case, or an empty text if it has none."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def _refuse(status: int, text: str) -> JSONResponse:
    code = "invalid_api_key" if status == 401 else "forbidden_host"
    return plain(status, f"{text[0].upper()}{text[1:]}", "invalid_request_error", code=code)


def _preflight(headers: Headers) -> Response:
    """Answer a CORS preflight: the page may ask, whatever it wants to send."""
    allowed = {
        "Access-Control-Allow-Methods": "GET, POST, DELETE",
        "Access-Control-Allow-Headers": headers.get("access-control-request-headers", ""),
        "Access-Control-Allow-Private-Network": "true",
        "Access-Control-Max-Age": str(PREFLIGHT_S),
    }
    return Response(status_code=204, headers=allowed)


def _readable_by(origin: str, send: Send) -> Send:
    """Wrap `send`, so that the browser lets pages of that origin read the answer."""

    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            headers["Access-Control-Allow-Origin"] = origin
            headers.add_vary_header("Origin")
        await send(message)

    return sending
