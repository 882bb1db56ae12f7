"""Starts the Python commands of a test that is marked ``forks`` from a server that has imported torch.

A new interpreter spends seconds on its imports and its exit, and most jobs of the tests train for less. The
launcher, its nodes, their warm processes and torchrun still run, as in a crash test.
"""

import contextlib
import importlib
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import types
from functools import cache, partial
from pathlib import Path
from unittest import mock

from conformance.crashtest.submission import PRELOADED
from conformance.crashtest.torchrun import ranks_program, run_torchrun, torchrun_arguments
from emulator.dry_run.origin import ForkedOrigin, exit_status
from ftruntime.launch.ranks.fork_server import Fork, ForkServer
from ftruntime.launch.ranks.program import home_of, run_main
from ftruntime.launch.ranks.warm_generators import noting_generators
from ftruntime.launch.ranks.warm_server import ROOM, _show_in_proc
from ftruntime.system.command_line import SHADOWED
from tests.processes import EARLY, FTHSDP, ROOT

WITH_RANKS = (["-m", "fthsdp", "launch"], ["-m", "fthsdp", "node"], ["-m", "ftruntime.launch"])
WITH_OWN_SERVERS = tuple(["-m", "fthsdp", name] for name in ("run", "rehearse", "crashtest"))
# A fork keeps its server's hash seed. Two servers take turns, so that a restart gets another order of sets.
SERVERS = 2
ROOM_BYTES = 32_768  # for the variables that a fork shows in /proc, where ``Processes.rank`` looks


class ForkedCommands:
    """Holds the servers of one process of pytest. They start when first needed, with ``variables``."""

    def __init__(self, variables):
        self._variables = variables
        self._servers = {}
        self._lock = threading.Lock()

    def close(self):
        while self._servers:
            self._servers.popitem()[1].close()

    def in_place_of_popen(self, modules=()):
        """Return a context in which ``subprocess`` forks what it can. The servers also import ``modules``."""
        turns = itertools.cycle(range(SERVERS))
        execute, client = subprocess.Popen._execute_child, os.getpid()

        def fork_or_execute(process, *arguments):
            command, executable, preexec_fn, _, pass_fds, cwd, env, _, _, shell, *pipes = arguments[:16]
            variables = {
                name: os.fspath(value) for name, value in (os.environ if env is None else env).items()
            }
            program = None if shell or executable or preexec_fn or pass_fds else _program_of(command)
            # A server works only for the process that has started it, and not for that one's own forks.
            if not program or os.getpid() != client or _early(variables) != _early(self._variables):
                return execute(process, *arguments)
            given = (pipes[0], pipes[3], pipes[5])  # the child's ends, or -1 where it inherits ours
            stdin, stdout, stderr = (ours if end == -1 else end for ours, end in enumerate(given))
            prepare = partial(_import, (*PRELOADED, *modules))
            fork = Fork(
                partial(_run, program, variables), folder=os.path.abspath(cwd or "."), prepare=prepare
            )
            process.pid = self._server(modules, next(turns)).fork(fork, stderr, stdin, stdout).pid
            process._child_created = True
            return process._close_pipe_fds(*pipes)

        return mock.patch.object(subprocess.Popen, "_execute_child", fork_or_execute)

    def _server(self, *key):
        with self._lock:
            if key not in self._servers or not self._servers[key].lives:
                seed = self._variables.get("PYTHONHASHSEED") or "random"
                with mock.patch.dict(os.environ, self._variables | {ROOM: "." * ROOM_BYTES}, clear=True):
                    self._servers[key] = ForkServer(seed, [str(ROOT), *_paths(self._variables)])
            return self._servers[key]


def _program_of(command):
    """Return what this Python would run for ``command``, or None if a fork cannot take its place."""
    words = [os.fspath(word) for word in ([command] if isinstance(command, str | Path) else command)]
    scripts = Path(sys.executable).parent
    if words[:3] == FTHSDP:
        program = ["-m", "fthsdp", *words[3:]]
    elif shutil.which(words[0]) == str(scripts / "fthsdp"):
        program = ["-m", "fthsdp", *words[1:]]
    elif shutil.which(words[0]) == str(scripts / "torchrun"):
        program = ["-m", "torch.distributed.run", *words[1:]]
    elif words[0] == sys.executable and words[1:] and (words[1] in ("-m", "-c") or words[1].endswith(".py")):
        program = words[1:]
    else:
        return None
    has_code_as_ranks = _has_ranks(program) and "-c" in program  # no warm process can run them
    return None if program[:3] in WITH_OWN_SERVERS or has_code_as_ranks else program


def _has_ranks(program):
    return any(program[: len(start)] == start for start in WITH_RANKS)


def _paths(variables):
    return [path for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path]


def _early(variables):
    """Return what a fork cannot change: some variables, a hook of Python's start, and fthsdp's own source."""
    folders = [Path(path) for path in _paths(variables) if Path(path) != ROOT]
    found = [one / name for one in folders for name in ("sitecustomize.py", "ftruntime")]
    early = {name: value for name, value in variables.items() if name.startswith(EARLY)}
    return early | {"PYTHONPATH": list(filter(Path.exists, found))}


@cache
def _import(modules):
    with noting_generators():
        for module in modules:
            importlib.import_module(module)


def _run(program, variables, *streams):
    """Run ``program`` in this fork, with ``streams`` as its standard input and output."""
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    changed = {name: value for name, value in variables.items() if os.environ.get(name) != value}
    _show_in_proc([sys.executable, *program], changed)
    os.environ.clear()
    os.environ.update(variables)
    tempfile.tempdir = None  # the server has chosen one already
    for name in [name for name in sys.modules if name.partition(".")[0] in ("tests", *SHADOWED)]:
        del sys.modules[name]  # or a job would take these files for its script's, and store their digests
    sys.path[:0] = map(os.path.abspath, _paths(variables))
    arguments = torchrun_arguments((), program)
    if arguments and ranks_program(arguments):
        os._exit(run_torchrun(arguments, _run_rank))
    with contextlib.closing(ForkedOrigin()) if _has_ranks(program) else contextlib.nullcontext():
        status = _status_of(program)
    os._exit(status)


def _run_rank(program):
    _show_in_proc([sys.executable, *program], dict(os.environ))
    sys.stdout.reconfigure(write_through=True)  # torchrun passes -u
    return _status_of(program)


def _status_of(program):
    sys.orig_argv[1:] = program
    is_code = program[0] == "-c"
    sys.path.insert(0, "" if is_code else str(home_of(program)))
    return exit_status(partial(_run_code if is_code else run_main, program))


def _run_code(program):
    sys.argv[:] = ["-c", *program[2:]]
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    exec(compile(program[1], "<string>", "exec", dont_inherit=True), vars(main))
