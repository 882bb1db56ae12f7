"""Answers the system calls by which a script's processes change files, whatever language they are in."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import select
import signal
import socket
import struct
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from . import kernel
from .changes import Operand
from .folder import Scratch
from .mirror import AT_FDCWD

RECEIVE, ANSWER, SET_FLAGS = 0xC0502100, 0xC0182101, 0x40082104  # requests to a seccomp listener
CALL: Final = struct.Struct("=QIIiIQ6Q")  # its id, thread, flags, number, processor, address and arguments
CONTINUE: Final = 1
SAME_CORE: Final = 1  # from Linux 6.6, the guard wakes where the script has just stopped
PATH_MAX: Final = 4096
MESSAGE_BYTES: Final = 1 << 16


class Guard:
    """Serves, in a thread, the forks of this process that have called ``confine``.

    It reads their paths from their memory, which most systems allow only to an ancestor. So this process must
    adopt their orphans. Once it has died, their writes fail.
    """

    def __init__(self) -> None:
        self._own, self._theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._thread = threading.Thread(target=self._serve, name="guard", daemon=True)
        self._thread.start()

    def confine(self, scratch: Scratch) -> None:
        """In a fork with one thread: let it and its children write only where ``scratch`` allows. Raises
        OSError."""
        outputs = ("/proc/self/fd/1", "/proc/self/fd/2")  # for a shell's > /dev/stderr
        kernel.restrict_writes(
            (scratch.run, scratch.temporary, *scratch.caches, *scratch.code, "/dev", "/proc", *outputs)
        )
        if scratch.is_held:
            listener = kernel.hold_calls()
            socket.send_fds(self._theirs, [json.dumps(scratch).encode()], [listener])
            os.close(listener)
        self._own.close()
        self._theirs.close()

    def close(self) -> None:
        self._theirs.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._own.close()
        self._theirs.close()

    def _serve(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # one would fail its request
        waiting = select.poll()
        waiting.register(self._own, select.POLLIN)
        served: dict[int, Scratch] = {}
        try:
            while True:
                for descriptor, events in waiting.poll():
                    if descriptor not in served:
                        message, listeners, *_ = socket.recv_fds(self._own, MESSAGE_BYTES, 1)
                        if not listeners:
                            return
                        os.set_inheritable(listeners[0], False)
                        with contextlib.suppress(OSError):
                            fcntl.ioctl(listeners[0], SET_FLAGS, SAME_CORE)
                        served[listeners[0]] = Scratch(*json.loads(message))
                        waiting.register(listeners[0], select.POLLIN)
                    elif events & select.POLLIN:
                        _answer(descriptor, served[descriptor])
                    else:  # its last process has ended
                        waiting.unregister(descriptor)
                        del served[descriptor]
                        os.close(descriptor)
        finally:
            for descriptor in served:
                os.close(descriptor)


def _answer(listener: int, scratch: Scratch) -> None:
    with contextlib.suppress(FileNotFoundError):  # the caller was killed meanwhile
        fcntl.ioctl(listener, RECEIVE, call := bytearray(CALL.size))
        identity, thread, _, number, _, _, *arguments = CALL.unpack(call)
        error = _outcome(scratch, thread, kernel.own_calls()[number], arguments)
        answer = struct.pack("=QqiI", identity, 0, -(error or 0), CONTINUE if error is None else 0)
        fcntl.ioctl(listener, ANSWER, answer)


def _outcome(scratch: Scratch, thread: int, name: str, arguments: Sequence[int]) -> int | None:
    """Return the errno with which a call ends, or None if the kernel is to carry it out."""
    operands = kernel.CALLS[name][1]
    try:
        paths = [path for operand in operands if (path := _path(thread, operand, arguments))]
    except OSError:  # a bad address, or a program such as ssh-agent that hides its memory
        return None if kernel.landlock_version() else errno.EACCES
    if len(paths) < len(operands):  # it names an open file
        return None
    try:
        for path, operand in zip(paths, operands, strict=True):
            change = operand.change_with(0 if operand.flags is None else arguments[operand.flags])
            if change and not scratch.allows(path, change):
                return errno.EACCES
        has_flags = name in ("renameat2", "linkat") and arguments[4] & 0xFFFFFFFF
        if kernel.landlock_version() != 1 or len(paths) < 2 or has_flags:
            return None
        # That version denies every move between two folders, and the guard is not confined.
        (os.link if name.startswith("link") else os.rename)(*paths)
    except OSError as error:
        return error.errno or errno.EIO
    return 0


def _path(thread: int, operand: Operand, arguments: Sequence[int]) -> Path | None:
    if not arguments[operand.path]:
        return None
    with open(f"/proc/{thread}/mem", "rb", buffering=0) as memory:
        named = os.fsdecode(os.pread(memory.fileno(), PATH_MAX, arguments[operand.path]).partition(b"\0")[0])
    if not named or named.startswith("/"):
        return Path(named) if named else None
    folder = AT_FDCWD if operand.folder is None else (arguments[operand.folder] + 2**31) % 2**32 - 2**31
    return Path(os.readlink(f"/proc/{thread}/{'cwd' if folder == AT_FDCWD else f'fd/{folder}'}"), named)
