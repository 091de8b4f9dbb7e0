"""Defines [api]: where the HTTP API listens, and who may use it."""

from typing import Annotated

from msgspec import Meta, Struct

from coeld.errors import ConfigError
from coeld.settings.kinds import Port, Text

Label = Annotated[
    str,
    Meta(
        pattern=r"\A([a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?)?\Z",
        title="a host name without .local, of up to 32 characters out of a-z, 0-9 and -",
    ),
]


class ApiSettings(Struct, frozen=True):
    """Where the HTTP API listens, and who may use it."""

    socket: Text = ""
    """Path of the unix socket, at most 107 bytes. "" = $RUNTIME_DIRECTORY/coeld.sock under systemd,
    else $XDG_RUNTIME_DIR/coeld/coeld.sock, else coeld.sock in the state directory."""
    tcp_port: Port = 0
    """Also serve on this TCP port. Accounts that may use the socket need no key there. 0 = off.
    Programs that expect Ollama try 11434."""
    listen: tuple[Text, ...] = ("127.0.0.1",)
    """Addresses of this device where tcp_port is served; "0.0.0.0" = all, "::" = all of IPv6;
    127.0.0.1 also serves ::1. Other accounts and machines need a key: coeld key add NAME."""
    mdns_name: Label = "coeld"
    """Clients reach the swarm as NAME.local, which one healthy device holds among those whose
    tcp_port is open to other machines. Give each swarm of a network its own. "" = none."""
    origins: tuple[Text, ...] = ()
    """Web origins that may send requests without a key, besides those of this machine:
    "https://chat.example", "chrome-extension://*", "http://192.168.1.*". "*" = every web site.
    Origins without a wildcard may also show the web page in a frame."""

    def __post_init__(self) -> None:
        if self.listen != ("127.0.0.1",) and not self.tcp_port:
            raise ConfigError("api.listen: set api.tcp_port, too, for example to 8000.")
