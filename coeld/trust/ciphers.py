"""Chooses the TLS cipher that is fastest on this processor. Without AES instructions, as on the
Raspberry Pi 4, AES-GCM is slower than a gigabit link and ChaCha20 is several times as fast."""

import _ssl
import ctypes
import ssl
from functools import cache
from pathlib import Path
from typing import Final

CPU: Final = Path("/proc/cpuinfo")
CHACHA_FIRST: Final = b"TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384"
OP_PRIORITIZE_CHACHA: Final = 1 << 21
"""This option of OpenSSL makes a server agree to ChaCha20 if the client lists it first."""


@cache
def has_aes() -> bool:
    lines = CPU.read_text(errors="replace").splitlines() if CPU.exists() else []
    return any("aes" in line.split() for line in lines if line.startswith(("flags", "Features")))


def prefer_fast_cipher(context: ssl.SSLContext) -> None:
    """Make a connection use ChaCha20 if either end lacks AES instructions."""
    context.options |= OP_PRIORITIZE_CHACHA
    if has_aes():
        return
    # Before Python 3.15, `ssl` cannot order the ciphers of TLS 1.3. In CPython 3.11 to 3.14,
    # OpenSSL's context is the first field of the object.
    library = ctypes.CDLL(getattr(_ssl, "__file__", None))
    if set_ciphersuites := getattr(library, "SSL_CTX_set_ciphersuites", None):
        native = ctypes.c_void_p.from_address(id(context) + object.__basicsize__)
        set_ciphersuites(native, CHACHA_FIRST)
