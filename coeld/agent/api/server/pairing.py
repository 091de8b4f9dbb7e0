"""Serves /pair, which makes an ordinary key for a phone, and a QR code of a link to the page.

The key is in the link's fragment, which browsers send to no server and no proxy.
"""

from collections.abc import Sequence
from typing import Annotated, Final
from urllib.parse import urlsplit

import psutil
from msgspec import Meta, Struct
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from coeld.agent.api.answering import body_of
from coeld.agent.api.openai.request import read
from coeld.agent.api.server.keys import Keys
from coeld.errors import BadRequest
from coeld.host.address import is_scoped, local_addresses, parse_ip
from coeld.host.disk_threads import import_in_thread
from coeld.settings.network import joined_address

URL_CHARS_MAX: Final = 300


class PairBody(Struct):
    name: str
    page: Annotated[str, Meta(max_length=URL_CHARS_MAX, pattern=r'^https?://[!"$-~]+\Z')]
    """The caller sees the page at this URL, which has no fragment."""


async def serve_pairing(keys: Keys, request: Request) -> Response:
    """The gate lets only owner keys pass. `qr` has a row of "0" and "1" for each row of modules."""
    await import_in_thread("segno")  # rarely needed
    import segno

    wanted = read(await body_of(request), PairBody)
    page = wanted.page
    if _is_only_for_this_machine(page):
        port = (request.scope.get("server") or ("", None))[1] or 0
        page = page_url(_listening_at(port), [one.host for one in local_addresses()], port)
    url = f"{page}#key={await keys.add(wanted.name)}"
    rows = ["".join(map(str, row)) for row in segno.make_qr(url, error="m").matrix]
    return JSONResponse({"name": wanted.name, "url": url, "qr": rows})


def page_url(listening: Sequence[str], addresses: Sequence[str], port: int) -> str:
    """Return the page's URL at the first of this machine's `addresses` that is served. Raises
    BadRequest."""
    for host in addresses:
        wildcard = "::" if ":" in host else "0.0.0.0"
        if (host in listening or wildcard in listening) and not is_scoped(host):
            return f"http://{joined_address(host, port)}/"
    raise BadRequest(
        "A phone cannot reach this page: it is served at no network address. Set "
        '`listen = ["0.0.0.0"]` under `[api]` in agent.toml, and restart coeld.'
    )


def _is_only_for_this_machine(page: str) -> bool:
    try:
        host = urlsplit(page).hostname or ""
    except ValueError as exc:
        raise BadRequest(f"page is not a URL: {exc}.", "page") from exc
    ip = parse_ip(host)
    return ip.is_loopback or ip.is_unspecified if ip else host.split(".")[-1] == "localhost"


def _listening_at(port: int) -> list[str]:
    """Asks the kernel, because systemd may have opened the sockets."""
    sockets = psutil.Process().net_connections("tcp")
    return [s.laddr[0] for s in sockets if s.status == psutil.CONN_LISTEN and s.laddr[1] == port]
