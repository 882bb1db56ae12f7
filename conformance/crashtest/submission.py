"""Runs one submission of a job, in a fork of a server that has imported torch and the job's libraries.

A Python script, torchrun and ``fthsdp launch`` run in forks, which start in milliseconds. Any other command
is executed. The probe gets into all Python processes through the launcher's hook.
"""

import contextlib
import ctypes
import functools
import importlib
import os
import re
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NoReturn, TypeAlias

import psutil

from emulator.dry_run.origin import ForkedOrigin, exit_status
from emulator.dry_run.scratch.folder import Scratch
from emulator.dry_run.scratch.guard import Guard
from emulator.dry_run.scratch.setup import HOOKS
from ftruntime.compat.torch_version import is_torch_old
from ftruntime.launch.hook import call_hook, free_names, private_names
from ftruntime.launch.ranks.forks import PR_SET_CHILD_SUBREAPER
from ftruntime.launch.ranks.parent_death import PR_SET_PDEATHSIG
from ftruntime.launch.ranks.program import LibraryImports, library_of, run_main
from ftruntime.launch.ranks.warm_generators import noting_generators
from ftruntime.launch.ranks.warm_server import RANK_VARIABLES, variables_read

from .torchrun import ranks_program, run_torchrun, torchrun_arguments

Launcher: TypeAlias = Callable[[list[str]], int]  # runs fthsdp launch with these arguments
PROBE: Final = "conformance.crashtest.probe.install"  # the hook of the job's processes
# Every job imports these sooner or later, and each takes up to a second.
PRELOADED: Final = (
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.run",
    "torch.utils.serialization",
    *([] if is_torch_old() else ["ftruntime.train.trainer"]),
    "ftruntime.launch.command",
    "fthsdp.commands.tell",
    "fthsdp.commands.status",
)
_read_by_libraries: set[str] = set()  # the variables that the preloaded ones have read


def launch_arguments(command: Sequence[str]) -> list[str] | None:
    """Return the arguments of ``fthsdp launch``, or None for another command."""
    words = python_program(command) or [Path(command[0]).name, *command[1:]]
    for prefix in (["fthsdp", "launch"], ["-m", "fthsdp", "launch"], ["-m", "ftruntime.launch"]):
        if words[: len(prefix)] == prefix:
            return words[len(prefix) :]
    return None


def python_program(command: Sequence[str]) -> list[str] | None:
    """Return the script or ``-m MODULE`` with its arguments, or None if this Python does not run it."""
    own = command[0] == sys.executable or re.fullmatch(r"python3?", command[0])
    words = list(command[1:] if own else command)
    return words if words and (words[0].endswith(".py") or (words[0] == "-m" and words[1:])) else None


def program_under_torchrun(command: Sequence[str]) -> tuple[str, ...]:
    return ranks_program(torchrun_arguments(command, python_program(command)) or ())


@functools.cache
def import_libraries(folder: str, program: tuple[str, ...], has_mock_gpus: bool) -> None:
    """Preload in the fork server the probe, and the large libraries that ``program`` imports at its top."""
    private_names().load(HOOKS).adapt_libraries()
    private_names().load(PROBE)
    if not is_torch_old():
        private_names().load("conformance.crashtest.probe.trainer")
    if has_mock_gpus:
        private_names().load(PROBE).import_for_mock_gpus()
    with contextlib.chdir(folder), noting_generators(), variables_read() as read:
        for statement in LibraryImports(program).statements:
            if library_of(statement) == "wandb":  # it makes a temporary folder, which must be the job's own
                continue
            with contextlib.suppress(Exception):  # the program will meet the same error, and report it
                exec(statement, {})
    _read_by_libraries.update(read)


def supervise(
    command: Sequence[str], launcher: Launcher | None, scratch: Scratch, descriptor: int
) -> NoReturn:
    """Run the command as a child in ``scratch``, kill what it leaves behind, and exit with its status.

    The child's process id is written to ``descriptor``.
    """
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    tempfile.tempdir = None  # the server has chosen one already
    guard = Guard()
    if (child := os.fork()) == 0:
        os.close(descriptor)
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        guard.confine(scratch)
        private_names().load(HOOKS).enter()
        os._exit(_run(command, launcher))
    # The job is in a session of its own, so it would outlive a test that is killed.
    signal.signal(signal.SIGHUP, lambda *_: kill_descendants(os.getpid()))
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGHUP)
    os.write(descriptor, str(child).encode())
    while (ended := os.wait())[0] != child:
        pass
    kill_descendants(os.getpid())
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    status = os.waitstatus_to_exitcode(ended[1])
    os._exit(status if status >= 0 else 128 - status)


def descendants(pid: int) -> list[psutil.Process]:
    """Return the running processes below ``pid``, parents first."""
    found = []
    with contextlib.suppress(psutil.NoSuchProcess):
        for process in psutil.Process(pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                found += [process] * (process.status() != psutil.STATUS_ZOMBIE)
    return found


def kill(processes: Sequence[psutil.Process]) -> None:
    """Kill processes at one instant: all are stopped first, so that none reacts to another's death."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def kill_descendants(pid: int) -> None:
    while processes := descendants(pid):
        kill(processes)


def _run(command: Sequence[str], launcher: Launcher | None) -> int:
    try:
        if (arguments := launch_arguments(command)) is not None:
            return launcher(arguments) if launcher else run_with_forked_ranks("launch", arguments)
        if command[0] == "fthsdp":
            return exit_status(functools.partial(run_main, ["-m", *command]))
        program = python_program(command)
        forks = os.environ.get("FTHSDP_PRELOAD") != "off"
        if (arguments := torchrun_arguments(command, program)) is not None:
            # A library such as Lightning reads the rank when it is imported.
            if forks and ranks_program(arguments) and not _read_by_libraries & RANK_VARIABLES:
                return run_torchrun(arguments, run_observed)
        elif forks and program is not None:
            return run_observed(program)
        words = [sys.executable, *program] if program else list(command)
        os.execvp(words[0], words)
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stderr.flush()


def run_observed(program: Sequence[str]) -> int:
    """Run a Python script or module in this fork, with probes, and return its exit status."""
    free_names()
    sys.path.insert(0, os.getcwd() if program[0] == "-m" else str(Path(program[0]).absolute().parent))
    call_hook("prepare")
    call_hook("enter", True)
    return exit_status(functools.partial(run_main, program))


def run_as_shipped(arguments: list[str], name: str = "launch") -> int:
    """Run ``fthsdp launch`` or ``fthsdp node`` in this process, and return its exit status. As usual, it
    forks the ranks from a new interpreter."""
    command = getattr(importlib.import_module("ftruntime.launch.command"), name)
    return int(command.main(arguments, f"fthsdp {name}", standalone_mode=False))


def run_with_forked_ranks(name: str, arguments: list[str]) -> int:
    """Run ``fthsdp launch`` or ``fthsdp node`` in this process, and return its exit status. The ranks descend
    from a fork of this process, so torch need not be imported again."""
    if os.environ.get("FTHSDP_PRELOAD") == "off":
        return run_as_shipped(arguments, name)
    with contextlib.closing(ForkedOrigin()):
        return run_as_shipped(arguments, name)
