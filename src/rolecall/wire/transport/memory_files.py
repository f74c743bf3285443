"""Linux's anonymous files in memory (`memfd_create`), and their seals.

A Python that was built against an old C library, as conda-forge's are, lacks `os.memfd_create` and the constants for
seals although the running system has both. So this module calls the C library and uses the kernel's own numbers, which
are the same on every processor.
"""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from functools import cache
from typing import Final

SEAL_SEAL: Final = 0x01
SEAL_SIZE: Final = 0x02 | 0x04  # F_SEAL_SHRINK and F_SEAL_GROW
SEAL_FUTURE_WRITE: Final = 0x10  # since Linux 5.1
_ADD_SEALS: Final = 1033
_GET_SEALS: Final = 1034
_FLAGS: Final = 0x01 | 0x02  # MFD_CLOEXEC and MFD_ALLOW_SEALING


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file in memory; raise `OSError` where the system makes none."""
    create = getattr(_c_library(), "memfd_create", None)
    if create is None:
        raise OSError(errno.ENOSYS, "this system has no memfd_create")
    descriptor: int = create(name.encode(), _FLAGS)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


def add_seals(descriptor: int, seals: int) -> None:
    """Forbid changes to a file in memory; raise `OSError` if the kernel does not know one of the seals."""
    import fcntl

    fcntl.fcntl(descriptor, _ADD_SEALS, seals)


def get_seals(descriptor: int) -> int:
    """Return the seals of a file, 0 for one that cannot have any."""
    import fcntl

    try:
        return fcntl.fcntl(descriptor, _GET_SEALS)
    except OSError:
        return 0


def why_unavailable() -> str:
    """Try to make a sealed file in memory; return why that fails here, or "" if it works."""
    try:
        descriptor = create_memory_file("probe")
        try:
            add_seals(descriptor, SEAL_SIZE)
        finally:
            os.close(descriptor)
    except ImportError:
        return "this Python has no module fcntl"
    except OSError as error:
        is_temporary = error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
        return "" if is_temporary else str(error.strerror)
    return ""


@cache
def _c_library() -> ctypes.CDLL | None:
    """Return the C library on Linux; other systems that have `memfd_create` number the seals differently."""
    return ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" else None
