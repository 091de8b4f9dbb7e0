"""Chooses the TLS cipher that is fastest on this processor. Without AES instructions, as on the
Raspberry Pi 4, AES-GCM is slower than a gigabit link and ChaCha20 is several times as fast."""

import _ssl
import ctypes
import os
import ssl
from functools import cache
from pathlib import Path
from typing import Final

CPU: Final = Path("/proc/cpuinfo")
CHACHA_FIRST: Final = b"TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384"
OP_PRIORITIZE_CHACHA: Final = 1 << 21
"""This option of OpenSSL makes a server agree to ChaCha20 if the client lists it first."""
CONTEXT_BYTES: Final = 512
"""OpenSSL's SSL_CTX is larger than this, and has its options within these bytes."""


@cache
def has_aes() -> bool:
    lines = CPU.read_text(errors="replace").splitlines() if CPU.exists() else []
    return any("aes" in line.split() for line in lines if line.startswith(("flags", "Features")))


def prefer_fast_cipher(context: ssl.SSLContext) -> None:
    """Make a connection use ChaCha20 if either end lacks AES instructions."""
    context.options |= OP_PRIORITIZE_CHACHA
    if not has_aes() and can_order_ciphers():
        _openssl().SSL_CTX_set_ciphersuites(_native(context), CHACHA_FIRST)


@cache
def can_order_ciphers() -> bool:
    """Return whether OpenSSL can be called directly, as `ssl` cannot order the ciphers of TLS 1.3
    before Python 3.15. Some builds, such as uv's, hide OpenSSL's functions. The pointer is accepted
    only if OpenSSL reads the options through it that Python has set."""
    library, probe = _openssl(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    functions = "SSL_CTX_get_options", "SSL_CTX_set_ciphersuites"
    if not all(hasattr(library, name) for name in functions) or not _is_readable(_native(probe)):
        return False
    probe.options |= OP_PRIORITIZE_CHACHA
    library.SSL_CTX_get_options.restype = ctypes.c_uint64
    return bool(library.SSL_CTX_get_options(_native(probe)) == probe.options)


def _openssl() -> ctypes.CDLL:
    return ctypes.CDLL(getattr(_ssl, "__file__", None))


def _native(context: ssl.SSLContext) -> ctypes.c_void_p:
    """Return the object's first field, which is OpenSSL's SSL_CTX in CPython 3.11 to 3.14."""
    return ctypes.c_void_p.from_address(id(context) + object.__basicsize__)


def _is_readable(pointer: ctypes.c_void_p) -> bool:
    """Let the kernel read the memory, which gives an error where this process would crash."""
    reader, writer = os.pipe()
    try:
        memory = (ctypes.c_char * CONTEXT_BYTES).from_address(pointer.value or 0)
        return os.write(writer, memory) == CONTEXT_BYTES
    except OSError:
        return False
    finally:
        os.close(reader)
        os.close(writer)
