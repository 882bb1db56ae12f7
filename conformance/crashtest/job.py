"""Describes the job under test, and builds the commands that start and restart it."""

import shlex
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import click

from ftruntime.compat.torch_version import is_torch_old, require_torch
from ftruntime.launch.ranks.program import imports_fthsdp
from ftruntime.protocol.errors import ConfigError

from .submission import Launcher, launch_arguments, program_under_torchrun, python_program

STEPS: Final = 100
PATIENCE_S: Final = 300.0  # above the protocol's longest default timeout
# These options of ``fthsdp launch`` name things that a scratch folder cannot replace.
SHARED_OPTIONS: Final = ("store", "checkpoints", "ranks_per_node")


@dataclass(frozen=True)
class CrashTestJob:
    """What to test, and how. ``fthsdp crashtest --help`` describes the fields. Raises ConfigError."""

    command: tuple[str, ...]
    resume: str = ""
    reference: tuple[str, ...] = ()
    steps: int = STEPS
    tolerance: float | None = None
    patience_s: float = PATIENCE_S
    mock_gpu: str = ""
    allow: tuple[str, ...] = ()
    folder: Path = field(default_factory=Path.cwd)
    launcher: Launcher | None = None  # stands in for fthsdp launch, to start nodes or a store with it
    renew_keys: Callable[[], None] | None = None  # carries out keys_expired at that launcher's object store

    def __post_init__(self) -> None:
        if not self.command:
            raise ConfigError("no command is given: name the training command after --")
        if self.mock_gpu:
            require_torch("--mock-gpu")
        for command in filter(None, (self.command, self.reference)):
            self._check(command)
        words(self.resume)
        if not all(pattern.strip("* ") for pattern in self.allow):
            raise ConfigError(
                "--allow would match everything: give a line of the report, or a part of a name"
            )

    def _check(self, command: Sequence[str]) -> None:
        options = launch_options(command)
        for name in SHARED_OPTIONS:
            if options.get(name):
                option = f"--{name.replace('_', '-')}"
                raise ConfigError(f"{option} reaches outside the test's scratch folder: leave it out")
        program = program_of(command)
        if program and program[0] != "-m" and not (self.folder / program[0]).is_file():
            raise ConfigError(f"there is no script {program[0]}: name one in {self.folder}")
        if not (program or options or shutil.which(command[0]) or (self.folder / command[0]).is_file()):
            raise ConfigError(f"there is no program {command[0]}: name a script or a command after --")
        if is_torch_old() and (program := program or program_under_torchrun(command)):
            if imports_fthsdp(program if program[0] == "-m" else [str(self.folder / program[0])]):
                require_torch("a script that imports fthsdp")


def words(text: str | Sequence[str]) -> tuple[str, ...]:
    """Split a command as a shell would, unless it is split already. Raises ConfigError."""
    try:
        return tuple(shlex.split(text) if isinstance(text, str) else map(str, text))
    except ValueError as error:
        raise ConfigError(f"{text} cannot be split into words: {error}") from None


def launch_options(command: Sequence[str]) -> dict[str, object]:
    """Return the options of a ``fthsdp launch`` command, or {} for another command. Raises ConfigError."""
    if (arguments := launch_arguments(command)) is None:
        return {}
    from ftruntime.launch.command import launch

    try:
        return launch.make_context("launch", arguments).params
    except click.ClickException as error:
        raise ConfigError(f"fthsdp launch: {error.format_message()}") from None


def program_of(command: Sequence[str]) -> tuple[str, ...]:
    """Return the Python program that trains, with its arguments; () if the command does not show it."""
    launched = launch_options(command).get("command")
    return launched if isinstance(launched, tuple) else tuple(python_program(command) or ())


def with_launch_options(
    command: Sequence[str], defaults: Sequence[str], overrides: Sequence[str]
) -> list[str]:
    """Return a ``fthsdp launch`` command with more options. If an option is repeated, the last counts."""
    arguments = launch_arguments(command) or []
    program = program_of(command)
    options = [word for word in arguments if word != "--"]
    del options[len(options) - sum(word != "--" for word in program) :]
    return ["fthsdp", "launch", *defaults, *options, *overrides, "--", *program]
