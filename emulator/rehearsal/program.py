"""Runs the user's program in this process, as ``python SCRIPT`` or ``python -m MODULE`` would."""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib.util
import shutil
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from ftruntime.launch.local_ranks import check_script
from ftruntime.launch.program import LibraryImports, home_of, run_main
from ftruntime.protocol.errors import ConfigError

LAUNCHERS = ("torchrun", "accelerate", "deepspeed")


def check_command(command: Sequence[str]) -> None:
    """Raise ConfigError unless the command names a script, a module or a program that can be run."""
    if command and command[0].startswith("-") and (command[0] != "-m" or len(command) < 2):
        raise ConfigError(f"{command[0]} is no program: write SCRIPT or -m MODULE after --")
    if is_python(command):
        check_script(command)


def is_python(command: Sequence[str]) -> bool:
    """Tell a Python script or module from a command that starts its own ranks, such as torchrun or a shell
    script."""
    if not command or command[0].startswith("-") or command[0].endswith(".py"):
        return True
    if not Path(command[0]).is_file():
        return shutil.which(command[0]) is None
    with open(command[0], "rb") as file:
        first = file.readline(256)
    is_shell = command[0].endswith(".sh") or (first.startswith(b"#!") and b"python" not in first)
    is_launcher = Path(command[0]).name in LAUNCHERS
    return not (is_shell or is_launcher or first.startswith(b"\x7fELF"))


def preload(command: Sequence[str]) -> None:
    """Import the large libraries that may be imported ahead of the program. Raises ConfigError."""
    as_module = command[0] == "-m"
    sys.path.insert(0, str(home_of(command)))
    sys.argv = list(command[as_module:])  # a library may read them when it is imported
    if as_module:
        _check_module(command[1])
    for statement in LibraryImports(command).statements:
        with contextlib.suppress(Exception):  # the program will meet the same error, and report it
            exec(statement, {})


def _check_module(name: str) -> None:
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError) as error:
        raise ConfigError(f"-m {name}: {error}") from None
    if spec is None:
        raise ConfigError(f"there is no module {name}: install it, or name a script")


def run_program(command: Sequence[str], on_error: Callable[[str], object]) -> int:
    """Run the program, perform the interpreter's usual clean-up, and return the exit status.

    ``on_error`` receives a description of an uncaught exception.
    """
    status = 0
    earlier_main = sys.modules["__main__"]
    try:
        run_main(command)
    except SystemExit as request:
        if request.code is not None and not isinstance(request.code, int):
            print(request.code, file=sys.stderr)
        status = request.code if isinstance(request.code, int) else int(request.code is not None)
    except BaseException as error:
        on_error(f"{type(error).__name__}: {error}")
        status = 1
        try:
            sys.excepthook(type(error), error, error.__traceback__)
        except SystemExit as request:  # the Trainer's hook chooses the status of a refusal
            status = request.code if isinstance(request.code, int) else 1
    if status == 0:
        threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.modules["__main__"] = sys.modules["__mp_main__"] = earlier_main
    gc.collect()  # closes the files that the program has left open
    sys.stdout.flush()
    sys.stderr.flush()
    return status
