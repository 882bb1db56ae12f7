"""Runs the user's program in this process, as ``python SCRIPT`` or ``python -m MODULE`` would."""

from __future__ import annotations

import ast
import atexit
import contextlib
import gc
import importlib.util
import runpy
import shutil
import sys
import threading
from collections.abc import Callable, Sequence
from itertools import takewhile
from pathlib import Path

from ftruntime.launch.local_ranks import check_script
from ftruntime.protocol.errors import ConfigError

# Slow to import, and the same for every rank.
SHARED = {
    *"torch torchvision torchtitan transformers datasets accelerate peft fthsdp ftruntime".split(),
    *"lightning pytorch_lightning diffusers timm".split(),
}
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
    """Import the large libraries that the program imports before anything else. Raises ConfigError."""
    as_module = command[0] == "-m"
    home = Path.cwd() if as_module else Path(command[0]).resolve().parent
    sys.path.insert(0, str(home))
    sys.argv = list(command[as_module:])  # a library may read them when it is imported
    # A module of the program's own may have a library's name, and may read its rank's variables.
    own = {
        name
        for name in SHARED - sys.modules.keys()
        if (home / name).is_dir() or (home / f"{name}.py").exists()
    }
    source = _module_file(command[1]) if as_module else command[0]
    with contextlib.suppress(Exception):  # the program will meet the same error, and report it
        body = ast.parse(Path(source).read_bytes()).body
        code = (s for s in body if not (isinstance(s, ast.Expr) and isinstance(s.value, ast.Constant)))
        for statement in takewhile(lambda s: isinstance(s, ast.Import | ast.ImportFrom), code):
            line = ast.unparse(statement)
            if line.split()[1].partition(".")[0] in SHARED - own:
                exec(line, {})


def _module_file(name: str) -> str:
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError) as error:
        raise ConfigError(f"-m {name}: {error}") from None
    if spec is None:
        raise ConfigError(f"there is no module {name}: install it, or name a script")
    return spec.origin or ""


def run_program(command: Sequence[str], on_error: Callable[[str], object]) -> int:
    """Run the program, perform the interpreter's usual clean-up, and return the exit status.

    ``on_error`` receives a description of an uncaught exception.
    """
    status = 0
    try:
        if command[0] == "-m":
            sys.argv[:] = command[1:]
            runpy.run_module(command[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv[:] = command
            runpy.run_path(str(Path(command[0]).absolute()), run_name="__main__")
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
    gc.collect()  # closes the files that the program has left open
    sys.stdout.flush()
    sys.stderr.flush()
    return status
