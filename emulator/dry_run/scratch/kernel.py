"""The two means by which Linux lets a process without privileges confine itself and its future children.

Landlock (Linux 5.13) denies changes outside some folders. A seccomp filter (Linux 5.5) holds each system call
that would change a path until another process has looked at it (``guard.py``).
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import os
import re
import struct
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from .changes import CREATE, EDIT, REMOVE, REPLACE, REWRITE, WRITING, Operand

PR_SET_NO_NEW_PRIVS: Final = 38

# Landlock's calls have these numbers on all processors.
CREATE_RULESET: Final = 444
ADD_RULE: Final = 445
RESTRICT_SELF: Final = 446
# By version: to write, remove and create; to move between folders; to truncate.
RIGHTS: Final = (0b1_1111_1111_0010, 1 << 13, 1 << 14)
FILE_RIGHTS: Final = 1 << 1 | 1 << 14

# Each processor's audit code, and its number of the call seccomp. ``CALLS`` has their numbers in this order.
PROCESSORS: Final = {"x86_64": (0xC000003E, 317), "aarch64": (0xC00000B7, 277)}
_MOVED: Final = (Operand(1, REMOVE, 0), Operand(3, REPLACE, 2))
CALLS: Final[dict[str, tuple[tuple[int, int | None], tuple[Operand, ...]]]] = {
    "open": ((2, None), (Operand(0, None, flags=1),)),
    "openat": ((257, 56), (Operand(1, None, 0, flags=2),)),
    "creat": ((85, None), (Operand(0, REWRITE),)),
    "truncate": ((76, 45), (Operand(0, EDIT),)),
    "mkdir": ((83, None), (Operand(0, CREATE),)),
    "mkdirat": ((258, 34), (Operand(1, CREATE, 0),)),
    "rmdir": ((84, None), (Operand(0, REMOVE),)),
    "unlink": ((87, None), (Operand(0, REMOVE),)),
    "unlinkat": ((263, 35), (Operand(1, REMOVE, 0),)),
    "rename": ((82, None), (Operand(0, REMOVE), Operand(1, REPLACE))),
    "renameat": ((264, 38), _MOVED),
    "renameat2": ((316, 276), _MOVED),
    # A hard link counts as an edit of its source, which a later write would change.
    "link": ((86, None), (Operand(0, EDIT), Operand(1, CREATE))),
    "linkat": ((265, 37), (Operand(1, EDIT, 0), Operand(3, CREATE, 2))),
    "symlink": ((88, None), (Operand(1, CREATE),)),
    "symlinkat": ((266, 36), (Operand(2, CREATE, 1),)),
    # Landlock does not cover these, and a real job may choose its checkpoint by the time.
    "chmod": ((90, None), (Operand(0, EDIT),)),
    "fchmodat": ((268, 53), (Operand(1, EDIT, 0),)),
    "utimensat": ((280, 88), (Operand(1, EDIT, 0, flags=3),)),
}
OPENAT2: Final = (
    437  # its flags lie in memory, where a filter cannot see them; its callers fall back to openat
)

LOAD, IF_EQUAL, IF_ANY_BIT, RETURN = 0x20, 0x15, 0x45, 0x06  # instructions of classic BPF
ALLOW, FAIL, HOLD = 0x7FFF0000, 0x50000, 0x7FC00000
SET_FILTER: Final = 1
WITH_LISTENER: Final = 8 | 4  # the second bit keeps older kernels from slowing the process against Spectre
UNINTERRUPTED: Final = 32  # from Linux 5.19, a signal does not fail a call at which the guard is looking

Instruction = tuple[int, int, int, int]


@functools.cache
def landlock_version() -> int:
    """Return 0 if the kernel has no Landlock."""
    return max(0, int(ctypes.CDLL(None).syscall(CREATE_RULESET, None, ctypes.c_size_t(0), 1)))


def restrict_writes(writable: Iterable[str]) -> None:
    """Let this thread change only the paths ``writable``, if there is Landlock. Raises OSError."""
    if not landlock_version():
        return
    libc = _libc_without_privileges()
    rights = sum(RIGHTS[: landlock_version()])
    ruleset = libc.syscall(CREATE_RULESET, struct.pack("Q", rights), ctypes.c_size_t(8), 0)
    for path in filter(os.path.exists, writable):
        descriptor = os.open(path, os.O_PATH)
        granted = rights if os.path.isdir(path) else rights & FILE_RIGHTS
        libc.syscall(ADD_RULE, ruleset, 1, struct.pack("=Qi", granted, descriptor), 0)
        os.close(descriptor)
    if libc.syscall(RESTRICT_SELF, ruleset, 0):
        raise OSError(ctypes.get_errno(), "Landlock cannot confine the script")
    os.close(ruleset)


@functools.cache
def own_calls() -> dict[int, str]:
    """Return the names of ``CALLS`` by their numbers on this processor."""
    column = list(PROCESSORS).index(os.uname().machine)
    return {number: name for name, (numbers, _) in CALLS.items() if (number := numbers[column]) is not None}


@functools.cache
def can_hold_calls() -> bool:
    """Return whether ``hold_calls`` works. A process has one listener, which a container may have taken."""
    system = os.uname()
    if system.machine not in PROCESSORS or [*map(int, re.findall(r"\d+", system.release)[:2])] < [5, 5]:
        return False
    with contextlib.suppress(
        OSError
    ):  # above 1, not even an ancestor may read the paths in a process's memory
        if int(Path("/proc/sys/kernel/yama/ptrace_scope").read_text()) > 1:
            return False
    with ThreadPoolExecutor(1) as thread:  # the filter ends with it
        listener = thread.submit(_set_filter, [(RETURN, 0, 0, ALLOW)]).result()
    if listener >= 0:
        os.close(listener)
    return listener >= 0


def hold_calls() -> int:
    """Let this thread's ``CALLS`` wait for an answer at the returned descriptor. Raises OSError."""
    processor = PROCESSORS[os.uname().machine][0]
    program = [(LOAD, 0, 0, 4), (IF_EQUAL, 1, 0, processor), (RETURN, 0, 0, ALLOW), (LOAD, 0, 0, 0)]
    program += [(IF_EQUAL, 0, 1, OPENAT2), (RETURN, 0, 0, FAIL | errno.ENOSYS)]
    for number, name in own_calls().items():
        block = [(RETURN, 0, 0, HOLD)]
        if (first := CALLS[name][1][0]).change is None and first.flags is not None:  # a read does not wait
            block = [(LOAD, 0, 0, 16 + 8 * first.flags), (IF_ANY_BIT, 0, 1, WRITING), *block]
            block.append((RETURN, 0, 0, ALLOW))
        program += [(IF_EQUAL, 0, len(block), number), *block]
    if (listener := _set_filter([*program, (RETURN, 0, 0, ALLOW)])) < 0:
        raise OSError(ctypes.get_errno(), "seccomp cannot confine the script")
    return listener


def _set_filter(program: list[Instruction]) -> int:
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    call = functools.partial(
        _libc_without_privileges().syscall, PROCESSORS[os.uname().machine][1], SET_FILTER
    )
    listener: int = call(WITH_LISTENER | UNINTERRUPTED, header)
    return listener if listener >= 0 else int(call(WITH_LISTENER, header))


def _libc_without_privileges() -> ctypes.CDLL:
    """Return libc, after this thread has given up what sudo could grant. Both means require that."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    return libc
