"""Writes the structured log: one event per line, as JSON or human-readable text."""

import contextlib
import io
import math
import os
import sys
import time

import msgspec

from ftruntime.health.limits import log_bytes
from ftruntime.system.files import write_all
from ftruntime.wire import closed_in_children

from .messages import say
from .observed_event import ObservedEvent
from .report import restart_text
from .stderr import plain

_encode = msgspec.json.Encoder().encode


class Log:
    """Appends events to ``path``; "-" is standard error. Lines are not buffered.

    Several processes may share the file. When it exceeds ``log_bytes``, it is renamed to ``path``.1. Raises
    OSError if the file cannot be opened. A later error is reported once, and training goes on without the
    log.
    """

    def __init__(self, path: str, form: str) -> None:
        self._path, self._limit_bytes = path, math.inf if path == "-" else log_bytes()
        self._file = self._open()
        self._line = _json if form == "json" else _human

    def _open(self) -> io.FileIO:
        if self._path == "-":
            return io.FileIO(sys.stderr.fileno(), "w", closefd=False)
        return closed_in_children(io.FileIO(self._path, "a"))

    def __call__(self, happening: ObservedEvent) -> None:
        if self._file.closed:
            return
        try:
            self._rotate_if_full()
            write_all(self._file.fileno(), self._line(happening) + b"\n")
        except OSError as error:
            say(f"the log {self._path} ends: {error.strerror}")
            self.close()

    def _rotate_if_full(self) -> None:
        own = os.fstat(self._file.fileno())
        if own.st_size <= self._limit_bytes:
            return
        with contextlib.suppress(FileNotFoundError):  # another process was first
            if os.path.samestat(own, os.lstat(self._path)):  # never a link, such as /dev/stdout
                os.replace(self._path, f"{self._path}.1")
        self._file.close()
        self._file = self._open()

    def close(self) -> None:
        self._file.close()


def _json(happening: ObservedEvent) -> bytes:
    fields = happening._replace(time=round(happening.time, 6))._asdict()
    more = fields.pop("more")
    return _encode(fields | more)


def _human(happening: ObservedEvent) -> bytes:
    at = time.strftime("%H:%M:%S", time.localtime(happening.time)) + f".{int(happening.time % 1 * 1000):03d}"
    who = f"{happening.replica}/{happening.position} {restart_text(happening.incarnation)}"
    if happening.position < 0:  # a launcher's record that names no rank
        who = "job" if happening.replica < 0 else f"{happening.replica} {restart_text(happening.incarnation)}"
    words = {k: f'"{v}"' if isinstance(v, str) and " " in v else v for k, v in happening.more.items()}
    more = " ".join(f"{key}={word}" for key, word in words.items())
    where = f"round {happening.round} step {happening.step}"
    return plain(f"{at} {who:<18} {where:<24} {happening.event:<12} {more}").rstrip().encode()
