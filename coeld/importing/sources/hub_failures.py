"""Explains why a request to the hub failed, whether that may pass, and what to do about it."""

import json
import re
import socket
import ssl
import time
from collections.abc import Container
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import Final
from urllib.parse import urlsplit

import requests

from coeld.errors import FetchFailed
from coeld.importing.sources.hub_reference import HubReference
from coeld.importing.sources.pacing import TransientFailure

NOT_YET_VALID: Final = 9
EXPIRED: Final = 10
"""These are OpenSSL's codes for a certificate whose dates exclude the present."""
PUBLIC_HUB: Final = "https://huggingface.co"
CHECK_PROXY: Final = "check the proxy that HTTPS_PROXY, HTTP_PROXY or ALL_PROXY names"
BAD_ADDRESS: Final = (
    requests.exceptions.InvalidURL,
    requests.exceptions.MissingSchema,
    requests.exceptions.InvalidSchema,
)
LOST_CONNECTION: Final = (
    requests.ConnectionError,
    requests.Timeout,
    requests.exceptions.ChunkedEncodingError,
)
PROXY_REFUSAL: Final = re.compile(r"Tunnel connection failed: (?!408|429)4")
MESSAGE_BYTES_MAX: Final = 1024
NEW_ADDRESSES_MAX: Final = 5


class MissingRevision(FetchFailed):
    """The repository exists, but not this branch, tag or commit."""


def content_host(exc: requests.RequestException, endpoint: str) -> str:
    """Returns the host that failed, if the hub at `endpoint` had redirected to it, or else ""."""
    host = urlsplit(str(exc.request.url)).hostname if exc.request is not None else None
    return host if host and host != urlsplit(endpoint).hostname else ""


def is_transient(exc: requests.RequestException, reached: Container[str]) -> bool:
    """Returns whether waiting may help. A bad certificate counts only for a host that was `reached`
    before: a router that is offline may answer in its place."""
    root = _root(exc)
    if isinstance(root, ssl.SSLCertVerificationError):
        return exc.request is not None and urlsplit(str(exc.request.url)).netloc in reached
    return isinstance(exc, LOST_CONNECTION) and not PROXY_REFUSAL.match(str(root))


def refusal(response: requests.Response, reference: HubReference) -> FetchFailed:
    name, status = reference.repository, response.status_code
    code = response.headers.get("X-Error-Code")
    if code == "GatedRepo":
        return FetchFailed(
            f"{name} at {reference.revision} is gated: accept its terms on the model's page, then "
            "set HF_TOKEN to a token of that account."
        )
    if code == "RevisionNotFound":
        return MissingRevision(
            f"the hub has {name}, but no revision {reference.revision!r}: use a branch, tag or "
            "commit that its page shows under Files."
        )
    if status == 402 or code == "EgressLimitReached":
        said = _server_message(response) or f"HTTP {status}"
        return FetchFailed(
            f"the hub's download allowance is used up ({said}): that can last for up to 30 days. "
            "Set HF_TOKEN to use your account's allowance, or copy the model to this device and "
            "run `coeld model add PATH`."
        )
    wait_s = _retry_after_s(response)
    resume = f"run the same command {f'in {wait_s} s' if wait_s else 'later'} to resume"
    if status == 429:
        advice = f"{resume}, or set HF_TOKEN for a higher limit."
        return TransientFailure("the hub's rate limit is reached", advice, wait_s)
    if status >= 500 or status == 408:
        problem = f"the hub could not serve {name} (HTTP {status})"
        return TransientFailure(problem, f"{resume}.", wait_s)
    if status == 407:
        return FetchFailed(f"a proxy demands a login (HTTP 407): {CHECK_PROXY}.")
    host = urlsplit(response.url).hostname
    if status == 403 and response.history and host != urlsplit(response.history[0].url).hostname:
        return TransientFailure(  # it may refuse a signed address, and accept the next one
            f"the hub's content server {host} refused the download of {name} (HTTP 403)",
            f"{resume}. If it fails again, check that no firewall or proxy blocks that host.",
            retries_max=NEW_ADDRESSES_MAX,
        )
    if status not in (401, 404):
        return FetchFailed(
            f"the request for {name} was refused (HTTP {status}): check that HF_TOKEN, if set, may "
            "read it, and that no firewall, proxy or mirror blocks it."
        )
    return FetchFailed(
        f"the hub has no model {name}, or does not show it to you (HTTP {status}): check the "
        "spelling, and for a private model set a valid HF_TOKEN."
    )


def _retry_after_s(response: requests.Response) -> int:
    """Returns the wait that the server asks for, or 0."""
    headers = response.headers
    if re.fullmatch(r"[0-9]{1,9}", text := headers.get("Retry-After", "").strip()):
        return int(text)
    with suppress(ValueError, OverflowError):
        if date := parsedate_tz(text):
            now = parsedate_tz(headers.get("Date", ""))  # this device's clock may be wrong
            return max(0, mktime_tz(date) - (mktime_tz(now) if now else int(time.time())))
    reset = re.search(r"\bt=([0-9]{1,9})", headers.get("RateLimit", ""))
    return int(reset[1]) if reset and response.status_code == 429 else 0


def _server_message(response: requests.Response) -> str:
    """Returns the server's own explanation, without control characters, or ""."""
    text = response.headers.get("X-Error-Message", "")
    with suppress(requests.RequestException, ValueError, LookupError, TypeError):
        text = text or str(json.loads(next(response.iter_content(MESSAGE_BYTES_MAX), b""))["error"])
    return "".join(filter(str.isprintable, text[:MESSAGE_BYTES_MAX]))


def reason_of(exc: BaseException) -> str:
    """Returns the root cause, since the outer messages hold long signed URLs."""
    root = _root(exc)
    return " ".join(str(getattr(root, "strerror", None) or root).split())[:120]


def remedy_for(exc: requests.RequestException, endpoint: str) -> str:
    """Returns what to do about a failed request to the hub at `endpoint`, as a clause."""
    root = _root(exc)
    if isinstance(root, ssl.SSLCertVerificationError):
        return _certificate_remedy(root.verify_code)
    if _has_proxy(endpoint):
        return CHECK_PROXY
    is_mirror = endpoint != PUBLIC_HUB
    if is_mirror and isinstance(exc, BAD_ADDRESS):
        return "set HF_ENDPOINT to an address such as https://HOST, or unset it"
    if isinstance(root, ssl.SSLError) and not is_mirror:
        return "check whether a firewall or the network's login page intercepts HTTPS"
    online = "this device is online"
    if isinstance(root, socket.gaierror):
        online += " and its DNS server answers"
    if is_mirror:
        return f"check the server that HF_ENDPOINT names, and that {online}"
    return f"try again when {online}"


def _certificate_remedy(code: int) -> str:
    if code in (NOT_YET_VALID, EXPIRED):
        return (
            f"this device's date is {time.strftime('%Y-%m-%d %H:%M %Z')}. If that is wrong, run "
            "`sudo timedatectl set-ntp true` or `sudo date -s 'YYYY-MM-DD HH:MM'`; otherwise the "
            "server's certificate has to be replaced"
        )
    return (
        "this device does not trust the server. Sign in if the network has a login page, and "
        "update the package ca-certificates; for a proxy or mirror with its own certificate "
        "authority, set SSL_CERT_FILE to that one's certificate"
    )


def _has_proxy(endpoint: str) -> bool:
    try:
        proxies = requests.utils.get_environ_proxies(endpoint)
        return bool(urlsplit(endpoint).hostname and requests.utils.select_proxy(endpoint, proxies))
    except ValueError:  # it is not an address
        return False


def _root(exc: BaseException) -> BaseException:
    while inner := exc.__cause__ or exc.__context__:
        exc = inner
    return exc
