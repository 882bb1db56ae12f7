"""The few files of /proc that a virtual process sees. All others, and those of /sys, are missing."""

import errno
import os
import re
from typing import Final

from .kernel import failure, kernel

ROOTS: Final = ("/proc/", "/sys/")


def listing() -> list[str]:
    host = kernel.process.host
    return [str(pid) for pid, one in kernel.processes.items() if one.host is host and one.status is None]


def reopen(path: str) -> int:
    """Open the memory file of another process. Such files are real, so all processes share their numbers."""
    if found := re.fullmatch(r"/proc/\d+/fd/(\d+)", path):
        return os.dup(int(found[1]))
    raise failure(errno.ENOENT, path)


def read(path: str) -> bytes:
    """Return the content of the file ``path``. Raises FileNotFoundError."""
    if path == "/proc/sys/kernel/random/boot_id":
        return b"simulated"  # all hosts have one clock
    if (found := re.fullmatch(r"/proc/(\d+)(?:/task/\1)?/stat", path)) and int(found[1]) in kernel.processes:
        process = kernel.processes[int(found[1])]
        ticks = int(process.cpu_s * os.sysconf("SC_CLK_TCK"))
        state = "T" if process.stops > process.holds_gil else "S"
        state = state if process.status is None else "Z"
        faults = ticks  # work touches new memory
        return f"{process.pid} (python) {state} {'0 ' * 6}{faults} 0 0 0 {ticks}{' 0' * 38}".encode()
    raise failure(errno.ENOENT, path)
