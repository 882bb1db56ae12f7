"""Opens a pidfd: a file descriptor that becomes readable when a process has ended."""

import ctypes
import os
from typing import Final

SYSCALL: Final = 434  # on every architecture


def pidfd(process: int) -> int:
    """Return a pidfd for the process with this id. Raises OSError.

    Some builds of Python, such as conda's, were made with headers too old to know ``os.pidfd_open``.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    return _by_number(process)


def _by_number(process: int) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = int(libc.syscall(SYSCALL, process, 0))
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    os.set_inheritable(descriptor, False)
    return descriptor
