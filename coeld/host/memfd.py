"""Creates files in memory. conda-forge's Python, which JetPack 6 uses, lacks `os.memfd_create`."""

import ctypes
import os
from typing import Final

MFD_CLOEXEC: Final = 1
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new, empty file. Raises OSError."""
    fd: int = _LIBC.memfd_create(name.encode(), MFD_CLOEXEC)
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return fd
