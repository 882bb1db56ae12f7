"""Collects the standard output and error of all virtual processes, in the order of time."""

import io
import sys
from typing import Any, Final, NamedTuple

from .disk import File, disk
from .kernel import BOOT_S, Descriptor, Process, kernel


class Line(NamedTuple):
    at_s: float
    writer: str
    text: str


class Console:
    def boot(self) -> None:
        self.lines: list[Line] = []

    def add(self, writer: str, text: str) -> None:
        kernel.record(text.encode())
        self.lines.append(Line(kernel.now - BOOT_S, writer, text))


console: Final = Console()


class Output(Descriptor):
    """Descriptor ``number`` of ``process``, which may be redirected to ``file``. It keeps the ``lines`` that
    the process has written itself, and omits those that it forwards from the files of its children."""

    def __init__(self, process: Process, number: int, file: File | None) -> None:
        super().__init__(process)
        process.descriptors[number] = self
        self._file = file
        self._unfinished = ""
        self._of_children: list[str] = []
        self.lines: list[str] = []

    def write(self, data: bytes) -> int:
        """Append ``data`` to the file, and its finished lines to the console."""
        if self._file is not None:
            disk.write(self._file, len(self._file.content), None, data)
        *lines, self._unfinished = (self._unfinished + bytes(data).decode(errors="replace")).split("\n")
        for line in lines:
            if line in self._of_children:
                self._of_children.remove(line)
            else:
                self.lines.append(line)
                console.add(self.process.name, line)
        if self._file is not None and self.process.parent is not None:
            output_of(self.process.parent)._of_children += lines
        return len(data)


def output_of(process: Process, number: int = 2) -> Output:
    output = process.descriptors[number]
    assert isinstance(output, Output)
    return output


class _Stream(io.TextIOBase):
    encoding = "utf-8"

    def __init__(self, number: int) -> None:
        self._number = number
        self._real = sys.stderr

    def write(self, text: str) -> int:
        if not kernel.is_inside:
            return self._real.write(text)
        output_of(kernel.process, self._number).write(text.encode())
        return len(text)


CALLS: Final[dict[Any, dict[str, Any]]] = {sys: {"stdout": _Stream(1), "stderr": _Stream(2)}}
