"""Starts virtual processes. Python is their only program, and it exits in the same order as the real one."""

import atexit
import contextlib
import errno
import importlib.util
import os
import resource
import selectors
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import thread as thread_pools
from functools import cache, partial
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

from . import signals
from .console import Output
from .disk import File
from .files import OpenFile
from .kernel import Descriptor, Host, Process, Task, failure, kernel
from .threads import attach, part_of

START_S: Final = 0.1, 0.5  # the range of times until a new interpreter runs its program
EXIT_S: Final = 0.02


class Interpreter:
    """Holds what a simulation adds to Python.

    on_start:  is called with each new child process and its command, before that runs
    names:     global variables of every program
    """

    def boot(self) -> None:
        self.on_start: Callable[[Process, Sequence[str]], object] = lambda process, command: None
        self.names: dict[str, object] = {}


interpreter: Final = Interpreter()


def start(
    host: Host,
    main: Callable[[], object],
    environment: Mapping[str, str],
    parent: Process | None = None,
    outputs: Sequence[File | None] = (None, None),
) -> Process:
    """Start a process that runs ``main``, with its standard output and error redirected to ``outputs``."""
    process = Process(host, parent, {name.encode(): value.encode() for name, value in environment.items()})
    process.handlers[signal.SIGINT] = signal.default_int_handler
    for number, file in enumerate(outputs, 1):
        Output(process, number, file)
    thread = threading.Thread(name="MainThread", daemon=False)
    process.main = Task(process, lambda: _live(main, ended), thread, kernel.random.uniform(*START_S))
    ended: threading.Event = attach(thread, process.main)
    kernel.processes[process.pid] = process
    kernel.on_call()
    return process


def _live(main: Callable[[], object], ended: threading.Event) -> None:
    process = kernel.process
    status = _status_of(main)
    _run_hooks(process.thread_exit_hooks)
    thread_pools._python_exit()
    ended.set()
    _shutdown()
    _run_hooks(process.exit_hooks)
    with contextlib.suppress(KeyboardInterrupt, SystemExit):  # of a signal handler; no program is left to end
        kernel.sleep(kernel.about(EXIT_S))
    signals.exit_now(status)


@part_of("threading")
def _shutdown() -> None:
    for task in kernel.process.tasks:
        if not task.thread.daemon:
            task.thread.join()


def _status_of(main: Callable[[], object]) -> int:
    try:
        try:
            main()
        except (Exception, KeyboardInterrupt) as error:
            sys.excepthook(type(error), error, error.__traceback__)
            return 1
    except SystemExit as stop:
        if isinstance(stop.code, int | None):
            return stop.code or 0
        print(stop.code, file=sys.stderr)
        return 1
    return 0


def _run_hooks(hooks: list[Callable[[], object]]) -> None:
    while hooks:
        try:
            hooks.pop()()
        except Exception:
            traceback.print_exc()


def run_python(command: Sequence[str]) -> None:
    """Run ``python [FLAGS] SCRIPT`` or ``python [FLAGS] -m MODULE`` in the running process."""
    words = list(command[1:])
    while words[0] in ("-I", "-S", "-P", "-u"):
        del words[0]
    main = sys.modules["__main__"] = ModuleType("__main__")
    if words[0] == "-m":
        del words[0]
        words[0], main.__package__ = _file_and_package(words[0])
    sys.argv = words
    main.__file__ = os.path.abspath(words[0])
    vars(main).update(interpreter.names)
    exec(_compiled(Path(main.__file__).read_bytes(), main.__file__), vars(main))


@cache
def _file_and_package(module: str) -> tuple[str, str | None]:
    spec = importlib.util.find_spec(module)
    assert spec is not None and spec.origin, f"there is no module {module}"
    return _file_and_package(f"{module}.__main__") if spec.parent == module else (spec.origin, spec.parent)


@cache
def _compiled(source: bytes, file: str) -> CodeType:
    return compile(source, file, "exec", dont_inherit=True)


def wait_for(process: Process, timeout_s: float | None = None) -> bool:
    """Block until ``process`` has ended, and return whether it has."""
    process.on_exit.append(kernel.task.wake)
    return kernel.wait([], lambda: process.status is not None, timeout_s)


class Popen:
    """Replaces ``subprocess.Popen``. Raises FileNotFoundError for any program but Python."""

    def __class_getitem__(cls, item: object) -> type[Popen]:
        return cls

    def __init__(self, command: Sequence[str], env: Mapping[str, str] | None = None, **options: Any) -> None:
        if command[0] != sys.executable or not kernel.is_inside:
            raise failure(errno.ENOENT, command[0])
        parent = kernel.process
        outputs = [_file_of(options.get(name)) for name in ("stdout", "stderr")]
        self.args = command
        self._process = start(parent.host, partial(run_python, command), env or os.environ, parent, outputs)
        self.pid = self._process.pid
        if options.get("start_new_session"):
            self._process.session = self.pid
        interpreter.on_start(self._process, command)

    def poll(self) -> int | None:
        return self._process.status

    returncode = property(poll)

    def wait(self, timeout: float | None = None) -> int | None:
        if not wait_for(self._process, timeout):
            raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
        return self.poll()

    def send_signal(self, number: int) -> None:
        signals.send(self._process, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _file_of(stream: Any) -> File | None:
    opened = kernel.process.descriptors.get(stream.fileno()) if hasattr(stream, "fileno") else None
    return opened.file if isinstance(opened, OpenFile) else None


class _Pidfd(Descriptor):
    def __init__(self, pid: int) -> None:
        super().__init__()
        self._watched = kernel.processes[pid]
        self._watched.on_exit.append(self.notify)

    def events(self) -> int:
        return 0 if self._watched.status is None else selectors.EVENT_READ


def _exec(program: str, command: Sequence[str]) -> None:
    run_python(command)
    sys.exit()


def _getppid() -> int:
    parent = kernel.process.parent if kernel.is_inside else None
    return parent.pid if parent is not None and parent.status is None else 1


def _prlimit(pid: int, which: int, *new: tuple[int, int]) -> tuple[int, int]:
    limits = signals.living(pid).limits
    before = limits.get(which, (1 << 20, 1 << 20))
    limits.update((which, limit) for limit in new)
    return before


def _at_exit(hooks: str, hook: Callable[..., object], /, *arguments: object, **named: object) -> object:
    # weakref registers one hook for all virtual processes, so the first exit would finalize for all.
    if kernel.is_inside and getattr(hook, "__module__", "") != "weakref":
        getattr(kernel.process, hooks).append(partial(hook, *arguments, **named))
    return hook


def _fork() -> int:
    raise failure(errno.ENOSYS)


_real_getpid: Final = os.getpid

CALLS: Final[dict[Any, dict[str, Any]]] = {
    os: {
        "getpid": lambda: kernel.process.pid if kernel.is_inside else _real_getpid(),
        "getppid": _getppid,
        "getsid": lambda pid: signals.living(pid).session,
        "pidfd_open": lambda pid: _Pidfd(pid).number,
        "execvp": _exec,
        "fork": _fork,
        "sched_getaffinity": lambda pid: {0},
    },
    resource: {"prlimit": _prlimit, "getrlimit": partial(_prlimit, 0), "setrlimit": partial(_prlimit, 0)},
    subprocess: {"Popen": Popen},
    atexit: {"register": partial(_at_exit, "exit_hooks")},
    threading: {"_register_atexit": partial(_at_exit, "thread_exit_hooks")},
}
