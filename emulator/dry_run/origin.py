"""Forks the launcher's fork servers from a process that has imported torch, which saves seconds per job.

As under ``fthsdp launch``, each fork server (*warm process*) imports the script's libraries and forks ranks.
"""

import atexit
import contextlib
import gc
import os
import sys
import threading
import traceback
from collections.abc import Callable, Mapping
from multiprocessing.connection import Connection, Pipe

from ftruntime.launch.hook import free_names
from ftruntime.launch.ranks import warm_server
from ftruntime.launch.ranks.forks import Forked, Request, detach, request_fork, serve_forks
from ftruntime.launch.ranks.processes import kill_all
from ftruntime.launch.ranks.program import home_of
from ftruntime.launch.ranks.warm_ranks import WarmRanks

from ._sandbox import Sandbox


class ForkedOrigin:
    """A helper process that forks the launcher's fork servers. Create it before starting any thread.

    adapt:     returns the environment of a rank, given the launcher's
    on_error:  is called in a rank with the description of an uncaught exception
    inherited: variables of the fork servers that belong to what this process has already imported
    sandbox:   confines each fork server, and so the ranks
    """

    def __init__(
        self,
        adapt: Callable[[dict[str, str]], dict[str, str]] = dict,
        on_error: Callable[[str], object] = lambda text: None,
        inherited: Mapping[str, str] = {},
        sandbox: Sandbox | None = None,
    ) -> None:
        self._sandbox = sandbox
        self._adapt = adapt
        self._inherited = inherited
        client = os.getpid()
        self._connection, other = Pipe()
        sys.stdout.flush()
        if (pid := os.fork()) == 0:
            status = 1
            try:
                self._connection.close()
                _become_warm_process(other, client, sandbox)
                status = exit_status(warm_server.main, on_error)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(status)  # a fork must never return into its client's code
        other.close()
        self._process = Forked(pid)
        WarmRanks.origin = self

    def start(self, command: list[str], variables: dict[str, str], descriptor: int) -> Forked:
        scratch = self._sandbox and self._sandbox.scratch
        request = Request((command, scratch), {**self._inherited, **variables})
        return request_fork(self._connection, request, descriptor)

    def adapt(self, command: list[str], environment: dict[str, str]) -> tuple[list[str], dict[str, str]]:
        command = self._sandbox.scratch.relocated(command) if self._sandbox else command
        return command, self._adapt(environment)

    def close(self) -> None:
        WarmRanks.origin = None
        self._connection.close()  # it ends with that, also if it has not yet got a group to be killed by
        with contextlib.suppress(ProcessLookupError):
            kill_all([self._process])


def _become_warm_process(connection: Connection, client: int, sandbox: Sandbox | None) -> None:
    """Serve fork requests from ``client``. Only the children return, ready to run ``warm_server.main``."""
    detach(client)
    WarmRanks.origin = None
    free_names()
    stderr = os.dup(2)
    (command, scratch), variables, _ = serve_forks(connection, client)
    # The descriptor of a request arrives as standard error. Here it is the connection to the launcher.
    sys.argv[1:] = [str(os.dup(2))]
    os.dup2(stderr, 2)
    os.close(stderr)
    os.environ.clear()
    os.environ.update(variables)
    if sandbox is not None:
        sandbox.enter(scratch)
    sys.path.insert(0, str(home_of(command)))


def exit_status(main: Callable[[], object], on_error: Callable[[str], object] = lambda text: None) -> int:
    """Call ``main`` in a fork, perform the interpreter's usual clean-up, and return the exit status.

    ``on_error`` receives a description of an uncaught exception.
    """
    status = 0
    earlier_main = sys.modules["__main__"]
    try:
        main()
    except SystemExit as request:
        if request.code is not None and not isinstance(request.code, int):
            print(request.code, file=sys.stderr)
        status = request.code if isinstance(request.code, int) else int(request.code is not None)
        sys.last_value = request if status else None  # Hydra exits while it handles the real error.
    except BaseException as error:
        on_error(f"{type(error).__name__}: {error}")
        status = 1
        sys.last_value = error  # as the interpreter does
        try:
            sys.excepthook(type(error), error, error.__traceback__)
        except SystemExit as request:  # the Trainer's hook chooses the status of a refusal
            status = request.code if isinstance(request.code, int) else 1
    if status == 0:
        threading._shutdown()  # type: ignore[attr-defined]
    atexit.unregister(gc.unfreeze)  # collecting the libraries too would copy all their pages
    atexit._run_exitfuncs()
    sys.last_value = None
    sys.modules["__main__"] = sys.modules["__mp_main__"] = earlier_main
    gc.collect()  # closes the files that the program has left open
    sys.stdout.flush()
    sys.stderr.flush()
    return status
