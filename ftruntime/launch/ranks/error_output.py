"""Forwards the standard error of child processes, and finds the last error of one that failed.

Each child writes to a file, not to a pipe: it never waits for a busy launcher, and its output outlives both.
The files are on a shared file system, so they are read only after a child has written.
"""

import codecs
import contextlib
import math
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from ftruntime.health.gpu_health import HARDWARE_ERRORS, HARDWARE_TEXT
from ftruntime.health.limits import LIVES_KEPT, log_bytes
from ftruntime.observe import plain, short
from ftruntime.observe.messages import PREFIX
from ftruntime.observe.stderr import ignoring_write_errors, write
from ftruntime.wire import Loop

from .file_changes import FileChanges

POLL_S: Final = 0.1  # the shortest interval between two reads of a file
TAIL_CHARACTERS: Final = 16 << 10  # searched for the last error
# The end of a traceback, or the message of a rank that exits by itself. It may follow a progress bar.
ERROR_LINE: Final = re.compile(
    r"(?:.*(?:it/s|s/it)\])?"
    r"(?:\[rank\d+\]: )?([\w.]*(Error|Exception|Exit|Interrupt)(: .*)?|rank \d+ of replica \d+.* ends: .*)$"
)
# An uncaught C++ exception, as of NCCL's watchdog. Its stack trace follows it.
CPP_ERROR: Final = re.compile(r"what\(\): +(?:.* terminated with exception: )?(.+)")
HARDWARE_ERROR: Final = re.compile("|".join(HARDWARE_ERRORS.values()))
REFUSAL: Final = re.compile(r"^ConfigError: .*\n", re.MULTILINE)
# Colours and progress bars pass; any other control character is shown escaped.
CONTROL: Final = re.compile(r"(\x1b\[(?:[\d;]*m|A|2?K))|[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")


def _is_good_news(line: str) -> bool:
    return (prefix := PREFIX.search(line)) is not None and prefix[1] == "INFO"


class _Output:
    """Reads the file to which one process writes its standard error."""

    def __init__(self, path: Path, watch: int, sink: Callable[[str], object]) -> None:
        self.sink = sink
        self.path = path
        self.watch = watch
        self.file = path.open("rb", buffering=0)
        self.tail = ""
        self.hardware_error = ""  # kept apart, because stack traces can push it out of the tail
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")

    def read(self, limit_bytes: float) -> str:
        """Return the text written since the last call. A file larger than ``limit_bytes`` is copied to
        ``path``.1 and truncated. Renaming the file would not work, because its writer cannot reopen it."""
        data = self.file.read()
        if self.file.tell() > limit_bytes:
            with contextlib.suppress(OSError):
                shutil.copyfile(self.path, f"{self.path}.1")
            data += self.file.read()
            os.truncate(self.path, 0)
            self.file.seek(0)
        text = self._decoder.decode(data)
        if text and (found := HARDWARE_ERROR.search(self.tail + text)):
            self.hardware_error = f"CUDA error: {found[0]}"
        self.tail = (self.tail + text)[-TAIL_CHARACTERS:]
        return text


class ErrorOutput:
    """Keeps the standard error of child processes in files in ``folder``, and forwards it to that of this
    process.

    With ``keep_all`` no file is rotated or deleted. Raises OSError and ConfigError.
    """

    def __init__(self, loop: Loop, folder: Path, keep_all: bool = False) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._loop = loop
        self._folder = folder
        self._limit_bytes = math.inf if keep_all else log_bytes()
        self._outputs: dict[str, _Output] = {}  # of the present lives
        self._refusal = ""  # the last one that was forwarded
        self._changes = FileChanges(loop, self._poll_soon)
        self._timer = loop.after(POLL_S, self._poll)

    def file(self, name: str, life: int, sink: Callable[[str], object] = write) -> IO[bytes]:
        """Open the standard error file for the process ``name`` in ``life``, whose text is forwarded to
        ``sink``. The caller closes it."""
        path, old = (self._folder / f"{name}-{number}.txt" for number in (life, life - LIVES_KEPT))
        if name in self._outputs:
            self._forward(self._outputs[name])
            self._changes.forget(self._outputs[name].watch)
            self._outputs.pop(name).file.close()
        for stale in [path, *([old, Path(f"{old}.1")] if self._limit_bytes < math.inf else [])]:
            stale.unlink(missing_ok=True)
        path.parent.mkdir(exist_ok=True)
        file = path.open("ab")
        self._outputs[name] = _Output(path, self._changes.watch(path), sink)
        self._poll_soon()
        return file

    def last(self, name: str) -> str:
        """Return the last line of the process ``name`` that looks like an error, or else its last line.
        A hardware error of its GPU wins over the errors that follow from it."""
        if (output := self._outputs.get(name)) is None:
            return ""
        self._forward(output)
        lines = [line for line in output.tail.splitlines() if line.strip() and not _is_good_news(line)]
        lines = [PREFIX.sub("", line).strip() for line in lines]
        errors = [found[1] for line in lines if (found := ERROR_LINE.match(line) or CPP_ERROR.match(line))]
        last = short((errors or lines or [""])[-1])
        return last if HARDWARE_TEXT.search(last) else output.hardware_error or last

    def forward(self) -> None:
        """Copy the children's new output to this process's standard error."""
        for output in self._outputs.values():
            self._forward(output)

    def _forward(self, output: _Output) -> None:
        with ignoring_write_errors():
            if text := REFUSAL.sub(self._unless_repeated, output.read(self._limit_bytes)):
                output.sink(CONTROL.sub(lambda found: found[1] or plain(found[0]), text))

    def _unless_repeated(self, refusal: re.Match[str]) -> str:
        """Return the matched ConfigError line, or "" if it repeats the last one: all ranks print the same."""
        repeated = refusal[0] == self._refusal
        self._refusal = refusal[0]
        return "" if repeated else refusal[0]

    def close(self) -> None:
        self._timer.cancel()
        self._changes.disarm()
        self._changes.close()
        self.forward()
        while self._outputs:
            self._outputs.popitem()[1].file.close()

    def _poll(self) -> None:
        if self._changes.complete:
            self._changes.arm()
        else:
            self._poll_soon()
        self.forward()

    def _poll_soon(self) -> None:
        self._timer.cancel()
        self._changes.disarm()
        self._timer = self._loop.after(POLL_S, self._poll)
