"""Output on standard error. A full disk or a closed pipe there must not end a process, and a reader
that pauses must not stop an event loop."""

import contextlib
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

BACKLOG_BYTES: Final = 16 << 20
WRITE_S: Final = 0.1  # for which an event loop waits for a write
DRAIN_S: Final = 3.0
DROPPED: Final = b"\nfthsdp: standard error is read too slowly, so output is missing here\n"


def _write_directly(data: bytes) -> None:
    rest = memoryview(data)
    with ignoring_write_errors():
        while rest:  # not through sys.stderr, whose lock a blocked write would keep
            rest = rest[os.write(2, rest) :]


_SAY_DROPPED: Final = partial(_write_directly, DROPPED)


class _Backlog:
    """Carries out writes on a thread that exists only while output waits, so forks stay safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting = deque[tuple[Callable[[], object], int]]()
        self._bytes = 0
        self.thread: threading.Thread | None = None

    def add(self, output: Callable[[], object], size_bytes: int) -> None:
        with self._lock:
            if self._bytes > BACKLOG_BYTES:
                if self._waiting[-1][0] is _SAY_DROPPED:
                    return
                output, size_bytes = _SAY_DROPPED, len(DROPPED)
            self._waiting.append((output, size_bytes))
            self._bytes += size_bytes
            if self.thread is not None:
                return
            thread = self.thread = threading.Thread(target=self._write, name="ft-stderr", daemon=True)
        try:
            thread.start()
            thread.join(WRITE_S)
        except RuntimeError:  # the interpreter is exiting
            self._write()

    def _write(self) -> None:
        while True:
            with contextlib.suppress(Exception):  # a script's own handler must not end all later output
                self._waiting[0][0]()
            with self._lock:
                self._bytes -= self._waiting.popleft()[1]
                if not self._waiting:
                    self.thread = None
                    return


_backlog = _Backlog()
_loop_threads: set[int] = set()


@contextlib.contextmanager
def never_blocking() -> Iterator[None]:
    """Let the messages of this thread wait in memory, or be dropped, while standard error is not read."""
    _loop_threads.add(threading.get_native_id())
    try:
        yield
    finally:
        _loop_threads.discard(threading.get_native_id())
        drain()


def drain() -> None:
    """Wait a short time for the messages that are not written yet."""
    if (thread := _backlog.thread) is not None and thread.is_alive():
        thread.join(DRAIN_S)


def _must_not_block() -> bool:
    return threading.get_native_id() in _loop_threads and sys.stderr is sys.__stderr__ is not None


def off_loop(output: Callable[[], object], size_bytes: int) -> None:
    """Call ``output``, which may block. The thread of an event loop leaves that to another one."""
    if _must_not_block():
        _backlog.add(output, size_bytes)
    else:
        output()


def write(text: str) -> None:
    """Write ``text`` to standard error as it is."""
    if _must_not_block() or threading.current_thread() is _backlog.thread:
        data = text.encode(errors="backslashreplace")
        off_loop(partial(_write_directly, data), len(data))
        return
    with ignoring_write_errors():
        print(text, end="", file=sys.stderr, flush=True)


def plain(text: str) -> str:
    """Return ``text`` with its control characters escaped, since it may quote a script or a peer."""
    return "".join(c if c.isprintable() or c in "\n\t" else ascii(c)[1:-1] for c in text)


@contextlib.contextmanager
def ignoring_write_errors() -> Iterator[None]:
    """Suppress the errors of writes to standard error in this block, such as that of a closed pipe."""
    try:
        yield
    except BrokenPipeError:  # output left in the buffer would turn the exit status into 120 (!)
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stderr.fileno())
        os.close(nowhere)
    except OSError, ValueError:
        pass
