"""Runs the real torchrun with ranks that are forks, which saves each of them the import of torch."""

import os
import shutil
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from multiprocessing import Pipe
from pathlib import Path
from typing import Any, Final

from emulator.dry_run.origin import exit_status
from ftruntime.launch.ranks.forks import Request, detach, request_fork, serve_forks

MODULE: Final = "torch.distributed.run"


def torchrun_arguments(command: Sequence[str], program: Sequence[str] | None) -> list[str] | None:
    """Return the arguments of this Python's torchrun, or None. ``program`` is what Python gets to run."""
    if program:
        return list(program[2:]) if list(program[:2]) == ["-m", MODULE] else None
    is_own = shutil.which(command[0]) == str(Path(sys.executable).with_name("torchrun"))
    return list(command[1:]) if is_own else None


def ranks_program(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the script or ``-m MODULE`` among torchrun's arguments, or () if its ranks cannot be forks."""
    for word, following in zip(arguments, [*arguments[1:], "-"], strict=False):
        if word.replace("_", "-") in ("--run-path", "--no-python"):
            break
        if word.endswith(".py"):
            return (word,)
        if word in ("-m", "--module") and not following.startswith("-"):
            return "-m", following
    return ()


def run_torchrun(arguments: list[str], run_rank: Callable[[Sequence[str]], int]) -> int:
    """Run torchrun in this process, and return its exit status."""
    agent = os.getpid()
    connection, other = Pipe()
    if os.fork() == 0:  # now, because the agent will have threads
        connection.close()
        detach(agent)
        (program, stdout), environment, _ = serve_forks(other, agent)
        os.environ.update(environment)
        if stdout:
            os.dup2(os.open(stdout, os.O_WRONLY | os.O_APPEND), 1)
        os._exit(run_rank(program))
    other.close()
    handler = import_module("torch.distributed.elastic.multiprocessing.subprocess_handler").SubprocessHandler
    popen = handler._popen

    def fork(self: Any, words: tuple[str, ...], environment: dict[str, str]) -> Any:
        if words[:2] != (sys.executable, "-u"):
            return popen(self, words, environment)
        request = Request((list(words[2:]), self._stdout and self._stdout.name), environment)
        return request_fork(connection, request, self._stderr.fileno() if self._stderr else 2)

    handler._popen = fork
    return exit_status(partial(import_module(MODULE).main, arguments))
