"""Defines [network] and [swarm]: how devices reach each other, and which belong together."""

import ipaddress
import re
from contextlib import suppress
from typing import Annotated, Final, Literal, NamedTuple
from urllib.parse import unquote

from msgspec import Meta, Struct

from coeld.errors import ConfigError
from coeld.settings.kinds import Name, Port, Text, TransferRate
from coeld.settings.toml_text import Secret, without_password

DEVICE_PORT: Final = 1884
HOST_NAME: Final = re.compile(r"(?![\d.]+\Z)(?=.{1,253}\Z)([\w-]{1,63}\.)*[\w-]{1,63}\.?")
GOSSIPED_HOST: Final = re.compile(r"[A-Za-z0-9._:%-]{0,253}")
"""Other devices ignore a device that tells them any other address."""
ENCODE_PASSWORD: Final = "In a password, write %2C for a comma and %25 for a percent sign."


class NetworkSettings(Struct, frozen=True):
    """How other devices reach this one."""

    host: Text = "127.0.0.1"
    """The address at which other devices reach this one. 127.0.0.1 = all addresses of this device,
    even as they change, in a swarm with a key (`coeld invite`, `coeld join`); without a key, this
    machine only. localhost = this machine only, even with a key."""
    announce: tuple[Text, ...] = ()
    """With a key: further addresses at which other devices reach this one, as "host:port" or
    "host". For a published container port or a forwarded port, which this device cannot see."""
    data_port: Port = 0
    """Without a key: TCP port for activations between engines. 0 = any free one."""
    blob_port: Port = 0
    """Without a key: TCP port where other devices fetch weights that are on this one's disk. 0 =
    any free one."""
    blob_mb_per_s: TransferRate = "auto"
    """Megabytes (10^6 bytes) of weights per second that this device sends, and as many that it
    fetches. "auto" = link speed, but 10 while this device computes an answer. A number up to 100000
    is a fixed limit; 0 = no limit, even during answers."""
    mqtt_port: Port = DEVICE_PORT
    """The one TCP port at which other devices reach this one. Without a key it is the port of the
    embedded MQTT broker, and unused when swarm.brokers replace that. The default avoids 1883, which
    your own broker may use. 0 = any free port."""
    allow_unencrypted: bool = False
    """true = use network.host without a key, too, and accept that prompts, answers and control
    messages cross the network readable and changeable by anyone on it, and by every account of
    this machine. Only for networks you trust entirely."""


class SwarmSettings(Struct, frozen=True):
    """Which devices belong together, and how they find each other."""

    name: Name = "home"
    """Without a key, devices with the same name form one swarm: a-z, 0-9, - and _."""
    token: Secret = ""
    """A join token from `coeld invite --token`. A device without a key keeps trying to join with
    it. Prefer token_file where others can read this file."""
    token_file: Text = ""
    """File that holds the join token."""
    neighbours: tuple[Text, ...] = ()
    """Devices to start from, as "host" or "host:mqtt_port". One that is up is enough."""
    discovery: Literal["mdns", "off"] = "mdns"
    """"mdns" = announce this device and find others on the local network. "off" = use only the
    neighbours named here; only `coeld invite`, and `coeld join CODE` without --at, still use mDNS,
    and say so."""
    brokers: tuple[Secret, ...] = ()
    """Use these MQTT brokers, as "mqtt://host:port" or "mqtts://user:password@host:port". With
    several, each that is up is used, so that no device waits for a broker that is gone."""
    brokers_ca: Text = ""
    """File with the CA certificates of mqtts:// brokers. "" = the system's."""
    brokers_only: bool | None = None
    """true = brokers replace the embedded one, which saves messages, but the swarm splits while
    they are off. false = both at once. Unset = false in a swarm with a key, otherwise true."""
    home_assistant: bool = True
    """true = publish this device's state for Home Assistant on swarm.brokers. These messages are
    not encrypted, and name devices and models. false = publish none, and delete this device's
    sensors there. A device's state can name the others, so set the same on all."""
    heartbeat_ms: Annotated[int, Meta(ge=50, le=60_000)] = 500
    """Milliseconds between this device's heartbeats. A shorter interval detects failures sooner and
    costs more messages."""
    silence_ms: Annotated[int, Meta(ge=100, le=600_000)] = 3000
    """Milliseconds without a heartbeat after which a device is suspected, unless its failure was
    detected earlier. At least twice heartbeat_ms. A shorter time reacts sooner, and suspects busy
    devices more often."""
    suspicion_ms: Annotated[int, Meta(ge=50, le=600_000)] = 1000
    """Milliseconds that a suspected device has to refute the suspicion before it counts as dead. At
    least heartbeat_ms. A longer time tolerates longer stalls. Failover does not wait for it."""
    spans: bool = True
    """true = pipeline or tensor parallelism, whichever is predicted to be faster. false = no
    pipelines: all devices that hold experts compute every layer together.
    Set the same on all devices."""

    @property
    def embedded(self) -> bool:
        """Returns whether this device runs a broker of its own. A swarm's key changes what an unset
        `brokers_only` means (coeld.agent.joining.encrypted)."""
        return not self.brokers or self.brokers_only is False


def is_loopback(host: str) -> bool:
    """Returns whether `host` can only be reached from this machine."""
    address = _address(host)
    return host == "localhost" or (address is not None and address.is_loopback)


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def split_address(key: str, text: str, default_port: int = DEVICE_PORT) -> tuple[str, int]:
    """Splits "host", "host:port", "v6", "[v6]" or "[v6]:port", perhaps after "mqtt://". Raises
    ConfigError naming `key`."""
    address = text.strip().removeprefix("mqtt://")
    host, _, port = address.rpartition(":")
    # "fd00::5:1884" is a valid address, but far more likely an address and the usual port.
    has_usual_port = port == str(default_port) and _address(host)
    if not host or address.endswith("]") or (_address(address) and not has_usual_port):
        host, port = address, str(default_port)
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    is_host = _address(host) or HOST_NAME.fullmatch(host)
    if not (is_host and re.fullmatch("[0-9]{1,5}", port) and 1 <= int(port) <= 65535):
        raise ConfigError(
            f'{key} = {without_password(text)[:300]!r}: must be "host:port" or "host", with a '
            "host name or an IP address, and a port between 1 and 65535."
        )
    return host, int(port)


def joined_address(host: str, port: int) -> str:
    """Joins a host and a port, as the inverse of `split_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class Broker(NamedTuple):
    """Holds the address and credentials of an external MQTT broker."""

    host: str
    port: int
    tls: bool = False
    user: str = ""
    password: str = ""


def broker_at(url: str) -> Broker:
    """Parses "mqtt[s]://[user[:password]@]host[:port]", with user and password percent-encoded. The
    default port is 1883 or 8883. Raises ConfigError, which does not repeat the URL: after a list
    was split at a comma, any part of it may be a password's."""
    scheme, _, rest = url.partition("://")
    login, at, address = rest.rpartition("@")
    user, _, password = (unquote(word) for word in login.partition(":"))
    if scheme in ("mqtt", "mqtts") and "/" not in address and (user or not at):
        with suppress(ConfigError):
            host, port = split_address("", address, 8883 if scheme == "mqtts" else 1883)
            return Broker(host, port, scheme == "mqtts", user, password)
    raise ConfigError(
        'swarm.brokers: each must look like "mqtt://host:port" or '
        f'"mqtts://user:password@host:port", with a port between 1 and 65535. {ENCODE_PASSWORD}'
    )


def check(network: NetworkSettings, swarm: SwarmSettings, api_port: int) -> None:
    """Checks the rules that involve several keys. Raises ConfigError, which begins with the key."""
    if swarm.silence_ms < 2 * swarm.heartbeat_ms:
        raise ConfigError(
            f"swarm.silence_ms = {swarm.silence_ms}: must be at least twice swarm.heartbeat_ms "
            f"({swarm.heartbeat_ms}), or one lost message looks like a dead device."
        )
    if swarm.suspicion_ms < swarm.heartbeat_ms:
        raise ConfigError(
            f"swarm.suspicion_ms = {swarm.suspicion_ms}: must be at least swarm.heartbeat_ms "
            f"({swarm.heartbeat_ms}), or no device could object in time."
        )
    for address in swarm.neighbours:
        split_address("swarm.neighbours", address)
    for address in network.announce:
        host = split_address("network.announce", address)[0]
        announced = _address(host)
        is_nobody = announced is not None and (announced.is_unspecified or announced.is_multicast)
        if is_nobody or not GOSSIPED_HOST.fullmatch(host):
            raise ConfigError(
                f"network.announce = {address!r}: name an address that other devices can connect "
                "to, such as that of the container's host."
            )
    if swarm.token and swarm.token_file:
        raise ConfigError("swarm.token and swarm.token_file are both set. Keep one of them.")
    for url in swarm.brokers:
        broker_at(url)
    fixed = (network.data_port, network.blob_port, api_port)
    ports = [port for port in fixed if port]
    ports += [network.mqtt_port] if network.mqtt_port and swarm.embedded else []
    if len(set(ports)) != len(ports):
        raise ConfigError(
            "network.data_port, network.blob_port, network.mqtt_port and api.tcp_port must differ "
            "from each other."
        )
    named = network.allow_unencrypted and not re.fullmatch(r"[\d./]+", network.host)
    is_host = named or network.host in ("", "localhost") or _address(network.host)
    if not (is_host and GOSSIPED_HOST.fullmatch(network.host)):
        raise ConfigError(f"network.host = {network.host!r}: is not a device's address.")
    if network.host in ("", "0.0.0.0", "::"):
        raise ConfigError(
            f"network.host = {network.host!r}: name one address of this device, because the others "
            "are told to connect to it."
        )
