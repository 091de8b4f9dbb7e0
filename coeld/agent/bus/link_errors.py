"""Explains why a broker cannot be used, and what to do about it."""

from typing import Final

import aiomqtt
from aiomqtt.exceptions import MqttConnectError

from coeld.diagnosis.advice import REJOIN
from coeld.settings.network import ENCODE_PASSWORD
from coeld.trust.accounts import NOT_LOCAL

CERTIFICATE_FAULTS: Final = {
    "IP address mismatch": "An IP address counts only in subjectAltName, not as the CN. Issue a "
    "certificate with subjectAltName=IP:ADDRESS, or use a host name that it has in swarm.brokers.",
    "Hostname mismatch": "Use a host name that it has in swarm.brokers, or issue a certificate "
    "with subjectAltName=DNS:NAME.",
    "has expired": "Renew it or its authority's, or correct this device's clock.",
    "not yet valid": "Correct this device's clock.",
    "too weak": "Issue certificates with SHA-256, and keys of at least 2048 bits.",
}
"""Maps phrases of OpenSSL's errors to advice."""
UNKNOWN_AUTHORITY: Final = "Name the file of its certificate authority in swarm.brokers_ca."


def forbidden(base: str) -> str:
    """Explain a broker that accepts this device, but passes no message below that topic."""
    return (
        "It forwards no messages. Let this device's user access the swarm's topics in the broker's "
        f"access list; for mosquitto: topic readwrite {base}#"
    )


def explain_external(exc: aiomqtt.MqttError) -> str:
    """Explain a failed connection to an external broker."""
    if isinstance(exc, MqttConnectError):
        return (
            f"It refuses this device ({exc}). Check user and password in swarm.brokers: "
            f"mqtt://USER:PASSWORD@HOST:PORT. {ENCODE_PASSWORD}"
        )
    if _is_distrusted(exc):
        advice = (text for fault, text in CERTIFICATE_FAULTS.items() if fault in str(exc))
        return f"Its certificate is not trusted ({exc}). {next(advice, UNKNOWN_AUTHORITY)}"
    return (
        f"No broker answers there ({exc}). Start it, or check address, port and mqtt:// or "
        "mqtts:// in swarm.brokers."
    )


def explain_neighbour(exc: aiomqtt.MqttError) -> str:
    """Explain a failed connection to another device's embedded broker."""
    if isinstance(exc, MqttConnectError):
        return "It is in a swarm of another name. Set swarm.name to the same on all devices."
    if NOT_LOCAL in str(exc):
        return (
            "It belongs to another account or machine, and this device has no swarm key. To form a "
            "swarm with it, run `coeld invite` on one, then `coeld join CODE` on the other."
        )
    if _is_distrusted(exc):
        return f"It has another key. {REJOIN}"
    return (
        f"It does not answer ({exc}). Is it on, does coeld run there in the same swarm, and does "
        "its firewall let that port through?"
    )


def _is_distrusted(exc: aiomqtt.MqttError) -> bool:
    """Recognise a certificate error by its text, which is all that aiomqtt keeps of it."""
    return "CERTIFICATE_VERIFY_FAILED" in str(exc)
