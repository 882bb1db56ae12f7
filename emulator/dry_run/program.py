"""Tells what kind of program the user has named, and checks that it exists."""

import importlib.util
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from ftruntime.launch.ranks.local_ranks import check_script
from ftruntime.protocol.errors import ConfigError

LAUNCHERS = ("torchrun", "accelerate", "deepspeed")


def check_command(command: Sequence[str]) -> None:
    """Raise ConfigError unless the command names a script, a module or a program that can be run."""
    if command and command[0].startswith("-") and (command[0] != "-m" or len(command) < 2):
        raise ConfigError(f"{command[0]} is no program: write SCRIPT or -m MODULE after --")
    if not is_python(command):
        return
    check_script(command)
    if command[0] == "-m" and not os.path.exists(name := command[1].partition(".")[0]):
        try:
            spec = importlib.util.find_spec(name)  # which does not run the package
        except (ImportError, ValueError) as error:
            raise ConfigError(f"-m {name}: {error}") from None
        if spec is None and not os.path.exists(f"{name}.py"):
            raise ConfigError(f"there is no module {name}: install it, or name a script")


def is_python(command: Sequence[str]) -> bool:
    """Return whether the command is a Python script or module, and not a launcher such as torchrun or a shell
    script, which starts its own ranks."""
    if not command or command[0].startswith("-") or command[0].endswith(".py"):
        return True
    if not Path(command[0]).is_file():
        return shutil.which(command[0]) is None
    with open(command[0], "rb") as file:
        first = file.readline(256)
    is_shell = command[0].endswith(".sh") or (first.startswith(b"#!") and b"python" not in first)
    is_launcher = Path(command[0]).name in LAUNCHERS
    return not (is_shell or is_launcher or first.startswith(b"\x7fELF"))
