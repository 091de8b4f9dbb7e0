"""Explains why a connection to the hub failed, and chooses the remedy for that cause."""

import socket
import ssl
import time
from typing import Final
from urllib.parse import urlsplit

import requests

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
