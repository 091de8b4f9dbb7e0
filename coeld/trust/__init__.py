"""Provides keys, codes, certificates and sealed messages, by which devices trust each other."""

from typing import Final

DATA: Final = b"d"
"""This byte begins a connection from engine to engine; TLS follows. See coeld.trust.listener."""
JOIN: Final = b"j"
"""This byte begins a connection from a device that wants to join. See coeld.trust.handshake."""
TABLE_EXCHANGE: Final = b"k"
"""This byte begins a connection from a device that may have an older or newer key; TLS follows."""
SEALED: Final = b"\0"
"""This byte begins a sealed control message. See coeld.trust.sealing."""
RENEW: Final = b"r"
"""An agent sends this byte to its engine when the swarm's key has changed."""
BURST: Final = b"b"
"""Up to BURST_BYTES_MAX follow, which measure the link and are discarded."""
BURST_BYTES_MAX: Final = 1 << 18
