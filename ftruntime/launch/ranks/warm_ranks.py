"""Starts the ranks of one host from a warm process, which has imported their libraries (docs/cluster.md).

Before each life the script is searched again, and the warm process (``warm_server.py``) compares the files
that it has imported with those on disk. If anything has changed, a new one takes its place. A script whose
libraries cannot be imported ahead gets ordinary new processes. Nothing here blocks the loop for an import.
"""

import contextlib
import importlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import IO, ClassVar, Final, Protocol

from ftruntime.health.limits import HANG_S, hang_seconds
from ftruntime.launch.hook import SITE
from ftruntime.observe import inform, say
from ftruntime.wire import Loop, Timer
from ftruntime.wire.loop import READ

from .forks import Request, request_fork
from .local_ranks import StartRank, start_python
from .parent_death import bound
from .processes import Process, kill_all
from .program import LIBRARIES, LibraryImports, end_of_preloading, library_of
from .warm_server import RANK_VARIABLES, ROOM, Imports, Refusal

VARIABLE: Final = "FTHSDP_PRELOAD"
START: Final = "from ftruntime.launch.ranks.warm_server import main; main()"
ROOM_BYTES: Final = 4096
CHECK_S: Final = 30.0  # for the comparison of files
# Torch imports these when a script first makes an optimizer or reads a checkpoint.
LATER: Final = ("import torch._dynamo", "import torch.utils.serialization", "import numpy.random")


class Origin(Protocol):
    """Starts fork servers from a process that has imported torch, to speed up a test's many short jobs. It
    may confine them, so each rank must come from one."""

    def start(self, command: list[str], variables: dict[str, str], descriptor: int) -> Process:
        """Start a process that runs ``warm_server.main`` for the client at ``descriptor``. Raises OSError."""

    def adapt(self, command: list[str], environment: dict[str, str]) -> tuple[list[str], dict[str, str]]:
        """Return a rank's ``command`` and ``environment``, adjusted for this object's fork servers."""


class WarmRanks:
    """Starts ranks that run ``command``. Call ``prepare`` before each life, and ``start`` in its callback.

    instead:  an optional function that starts each rank; if it is given, no fork server is prepared
    """

    origin: ClassVar[Origin | None] = None  # without one, each warm process is a new interpreter

    def __init__(self, loop: Loop, command: Sequence[str], instead: StartRank | None = None) -> None:
        self._loop = loop
        self._instead = instead
        self._flags = [word for word in command[:1] if word == "-u"]
        self._command = list(command[len(self._flags) :])
        named = os.environ.get(VARIABLE, "")
        self._libraries = set() if named == "off" else {*LIBRARIES, *named.replace(",", " ").split()}
        self._server: tuple[Process, Connection] | None = None
        self._variables: dict[str, str] = {}  # of the job
        self._imports = Imports(self._command, [])
        self._implied: list[str] = []  # those of its statements that the script does not have
        self._refused: set[str] = set()  # of these
        self._waiting: list[Callable[[], object]] = []
        self._timer: Timer | None = None  # runs while an answer of the server is due
        self._is_new = False  # the server has not answered yet
        self._meets = False
        self._importer = threading.Thread(target=_import_store, name="meeting", daemon=True)
        self._reported = ""

    def prepare(self, variables: dict[str, str], ranks: int, then: Callable[[], object]) -> None:
        """Get the fork server ready, and call ``then`` on the loop once ranks can start. ``variables`` is the
        environment that all ranks share, and ``ranks`` is the number of ranks in a replica."""
        if self._instead is not None:
            then()
            return
        self._waiting.append(then)
        self._meets = ranks > 1
        if len(self._waiting) == 1:
            self._loop.soon(lambda: self._refresh(variables))

    def start(self, command: list[str], environment: dict[str, str], stderr: IO[bytes]) -> Process:
        """Start and return the process of one rank, from the fork server if possible. Raises OSError."""
        if self.origin is not None:
            command, environment = self.origin.adapt(command, environment)
        if self._server is not None and self._timer is None:
            own = {name: value for name, value in environment.items() if self._variables.get(name) != value}
            try:
                return request_fork(
                    self._server[1], Request([sys.executable, *command], own), stderr.fileno()
                )
            except OSError:
                self._end_server()
        if self.origin is not None and self._instead is None:
            raise OSError("the warm process has ended")
        return (self._instead or start_python)(command, environment, stderr)

    def close(self) -> None:
        """End the fork server. The ranks are not its children, so they keep running."""
        self._end_server()
        if self._importer.is_alive():  # a process that exits in the middle of that import aborts
            self._importer.join(CHECK_S)

    def _end_server(self) -> None:
        self._stop_listening()
        if self._server is not None:
            kill_all([self._server[0]])
            self._server[1].close()
            self._server = None

    def _refresh(self, variables: dict[str, str]) -> None:
        variables = {name: value for name, value in variables.items() if name not in RANK_VARIABLES}
        imports = self._wanted()
        if self._server is not None and (variables, imports) == (self._variables, self._imports):
            self._ask(None, CHECK_S)
            return
        self._end_server()
        self._variables = variables
        self._imports = imports
        try:
            self._server = self._spawn() if imports.statements or self.origin else None
        except OSError as error:
            say(f"ranks start without a warm process: {error}")
        if self._server is None:
            self._release()
            return
        self._is_new = True
        # A limit that is tuned to short steps must not cut off the imports: each rank would repeat them.
        self._ask(imports, min(max(hang_seconds(), HANG_S), 1e6))
        if self._meets and _uses_torch(imports.statements) and self._importer.ident is None:
            self._importer.start()

    def _wanted(self) -> Imports:
        """Return what the fork server should preload, which is nothing if ranks cannot be forked."""
        command = self._command
        if "torch" not in self._libraries or command in ([], ["-m"]) or command[0] == "-c":
            return Imports(command, [])
        paths = set(os.environ.get("PYTHONPATH", "").split(os.pathsep)) - {str(SITE)}
        hooks = sorted(str(hook) for path in paths if (hook := Path(path, "sitecustomize.py")).exists())
        if hooks or (command[0] != "-m" and command[0].startswith("-")):
            cause = hooks[0] if hooks else f"Python's option {command[0]}"
            self._report(f"no import is preloaded, which slows restarts, because {cause} needs a new process")
            return Imports(command, [])
        importlib.invalidate_caches()
        found = LibraryImports(command, self._libraries)
        if found.obstacle and (end := end_of_preloading(command, self._libraries, found.statements)):
            self._report(f"preloading ends {end}, so each restart imports the rest, because {found.obstacle}")
        implied = (
            [*(LATER if _uses_torch(found.statements) else ()), *found.implied] if found.complete else []
        )
        excluded = {*found.statements, *self._refused}
        self._implied = [statement for statement in dict.fromkeys(implied) if statement not in excluded]
        return Imports(command, found.statements + self._implied, frozenset(found.variables))

    def _report(self, line: str) -> None:
        if line != self._reported and self.origin is None:
            self._reported = line
            inform(line)

    def _spawn(self) -> tuple[Process, Connection]:
        own, other = Pipe()
        room = " " * max(0, len(os.fsencode(" ".join(self._command))) - len(START))
        variables = {**self._variables, ROOM: "." * ROOM_BYTES}
        with other:
            if self.origin is not None:
                return self.origin.start(self._command, variables, other.fileno()), own
            process = subprocess.Popen(
                bound([sys.executable, *self._flags, "-c", START + room, str(other.fileno())]),
                env=variables,
                pass_fds=[other.fileno()],
                start_new_session=True,
            )
        return process, own

    def _ask(self, message: Imports | None, seconds: float) -> None:
        assert self._server is not None
        with contextlib.suppress(OSError):  # it has ended, which the answer will show
            self._server[1].send(message)
        self._loop.watch(self._server[1].fileno(), READ, lambda mask: self._read())
        self._timer = self._loop.after(seconds, lambda: self._answered(False))

    def _stop_listening(self) -> None:
        if self._timer is not None and self._server is not None:
            self._timer.cancel()
            self._timer = None
            self._loop.forget(self._server[1].fileno())

    def _read(self) -> None:
        assert self._server is not None
        try:
            answer = self._server[1].recv()
        except EOFError, OSError:
            answer = False
        self._answered(answer)

    def _answered(self, answer: Refusal | bool) -> None:
        """Handle the fork server's ``answer``, exit or timeout. If the server is ready and up to date, let
        the ranks start. If a new server has failed, start them as new processes. Otherwise replace the
        server, leaving out any library that it refused.
        """
        self._stop_listening()
        was_new = self._is_new
        self._is_new = False
        if answer is True:
            self._release()
            return
        self._end_server()
        if isinstance(answer, Refusal) and answer.statement in self._implied:
            inform(f"`{answer.statement}` {answer.reason}, so it is not preloaded")
            self._refused.add(answer.statement)
        elif isinstance(answer, Refusal):
            inform(f"importing {answer.library} {answer.reason}, so each rank imports it itself")
            self._libraries.discard(answer.library)
        elif was_new:
            say("the warm process has failed to import the script's libraries, so each rank imports them")
            if self.origin is None or not self._libraries:
                self._release()
                return
            self._libraries.clear()
        self._refresh(self._variables)

    def _release(self) -> None:
        waiting = self._waiting
        self._waiting = []
        for then in waiting:
            then()


def _uses_torch(statements: list[str]) -> bool:
    return any(library_of(statement) in ("torch", "fthsdp") for statement in statements)


def _import_store() -> None:
    """Import torch in this process too, which may have to serve a replica's TCPStore (``meeting.py``)."""
    with contextlib.suppress(ImportError):
        importlib.import_module("torch.distributed")
