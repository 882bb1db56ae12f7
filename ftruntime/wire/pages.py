"""Sends memory over a socket without copying it, by splicing its pages through a pipe.

The kernel reads those pages later, when the NIC or a receiver on the same host asks for them. So the memory
may be unmapped but must not change until the *receiver* has read it, even if the send call has returned (!).
"""

import ctypes
import errno
import fcntl
import io
import os
import socket
import threading
from typing import Final

from .fork import closed_in_children

PIPE_BYTES: Final = 1 << 20  # the most that Linux grants without privileges, by default
UNSUPPORTED: Final = (errno.EINVAL, errno.ENOSYS, errno.EPERM)
_libc: Final = ctypes.CDLL(None, use_errno=True)
_Span: Final = ctypes.c_size_t * 2  # struct iovec
_ONE: Final = ctypes.c_size_t(1)
_of_thread: Final = threading.local()


class _Pipe:
    """A pipe for zero-copy sends with ``splice``. It is empty between calls, so all connections of a thread
    can share it. Raises OSError if the system does not support it."""

    def __init__(self) -> None:
        if not hasattr(os, "splice"):
            raise OSError(errno.ENOSYS, "no splice")
        ends = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._out, self._in = io.FileIO(ends[0], "r"), io.FileIO(ends[1], "w")
        self._nowhere = io.FileIO(os.devnull, "w")
        closed_in_children(self)
        fcntl.fcntl(self._in, fcntl.F_SETPIPE_SZ, PIPE_BYTES)

    def send(self, sock: socket.socket, view: memoryview) -> int | None:
        """Splice ``view`` into ``sock``. Return the number of bytes sent, or None if splicing is
        forbidden."""
        address = ctypes.addressof(ctypes.c_char.from_buffer(view))
        pipe_in, pipe_out, to = self._in.fileno(), self._out.fileno(), sock.fileno()
        sent = 0
        while sent < len(view):
            held = _libc.vmsplice(
                pipe_in, _Span(address + sent, len(view) - sent), _ONE, os.SPLICE_F_NONBLOCK
            )
            if held <= 0:
                return sent or None
            more = os.SPLICE_F_MORE if sent + held < len(view) else 0
            taken = 0
            try:
                taken = os.splice(pipe_out, to, held, flags=more)
            except OSError as error:
                if not sent and error.errno not in UNSUPPORTED:
                    raise
            finally:
                left = held - taken
                while left:
                    left -= os.splice(pipe_out, self._nowhere.fileno(), left)
            sent += taken
            if taken < held:
                return sent or None
        return sent

    @property
    def closed(self) -> bool:
        return self._in.closed

    def close(self) -> None:
        for file in (self._in, self._out, self._nowhere):
            file.close()

    def __del__(self) -> None:
        if hasattr(self, "_nowhere"):
            self.close()


def send_pages(sock: socket.socket, view: memoryview) -> int:
    """Send like ``sock.send(view)``, but without copying, by splicing the pages through a pipe. Where the
    system forbids that, as some containers do, the bytes are copied."""
    pipe = _pipe()
    if pipe is not None:
        if (sent := pipe.send(sock, view)) is not None:
            return sent
        _of_thread.pipe = None
    return sock.send(view)


def _pipe() -> _Pipe | None:
    if not hasattr(_of_thread, "pipe") or (_of_thread.pipe is not None and _of_thread.pipe.closed):
        try:
            _of_thread.pipe = _Pipe()
        except OSError:
            _of_thread.pipe = None
    pipe: _Pipe | None = _of_thread.pipe
    return pipe
