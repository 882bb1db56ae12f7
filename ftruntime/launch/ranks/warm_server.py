"""The program of a warm process: it imports a script's libraries, and then forks the script's ranks.

It never runs the script's own code, which each rank reads anew. It refuses a library whose import leaves
something that a fork must not inherit: an initialised GPU driver, a thread, or the value of a variable that
differs between ranks.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import os
import sys
import threading
import time
import warnings
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

from ftruntime.launch.hook import HOOK, call_hook
from ftruntime.launch.ranks.launched_rank import prepare_rank, script_ended

from ._stale_imports import watch_imports
from .forks import serve_forks
from .program import home_of, library_of, run_main
from .warm_generators import noting_generators

ROOM: Final = "FTHSDP_ROOM"  # a long variable, whose place a fork takes to show its own ones in /proc
RANK_VARIABLES: Final = frozenset(
    (
        *"RANK LOCAL_RANK GROUP_RANK WORLD_SIZE LOCAL_WORLD_SIZE MASTER_ADDR MASTER_PORT".split(),
        *"ROLE_RANK TORCHELASTIC_RESTART_COUNT TORCHELASTIC_ERROR_FILE FTHSDP_STEP_COUNT".split(),
        *"FTHSDP_REPLICA FTHSDP_LIFE FTHSDP_MISSING FTHSDP_FAILURE_FILE FTHSDP_FAILED_AT".split(),
    )
)
NVML_CHECK: Final = "PYTORCH_NVML_BASED_CUDA_CHECK"  # makes torch.cuda.is_available() leave the driver alone
CUDA_ERROR_NOT_INITIALIZED: Final = 3
HARMLESS_THREADS: Final = (  # their libraries do without them in a fork
    "jemalloc_bg_thd",  # of Arrow's allocator
    "fuse",  # of the UCX that torch links in NVIDIA's containers; it only waits for a monitoring daemon
)
THREAD_EXIT_S: Final = 0.05  # for which /proc may still list a thread that has been joined


class Imports(NamedTuple):
    """The first message to the server: the import ``statements`` to run for the ranks of ``command``,
    which will set ``variables``."""

    command: list[str]
    statements: list[str]
    variables: frozenset[str] = frozenset()


class Refusal(NamedTuple):
    """The server's answer if ``library`` cannot be imported before forking. On success it answers True."""

    library: str
    reason: str
    statement: str = ""


def main() -> None:
    """Run the fork server on the file descriptor in ``sys.argv[1]``: preload libraries, then fork ranks on
    request. Only the forked children return, when their script ends."""
    connection = Connection(int(sys.argv[1]))
    client = os.getppid()
    command, statements, variables = connection.recv()
    home = home_of(command)
    if not sys.flags.safe_path:
        sys.path[0] = str(home)
    sys.argv[:] = command[command[0] == "-m" :]  # a library may read them when it is imported
    gc.disable()  # imports leave little garbage, and collections take a third of their time
    read: dict[str, set[str]] = {}
    with noting_generators():
        call_hook("prepare")
        refusal = _import(statements, variables, read)
    if refusal is not None:
        connection.send(refusal)
        os._exit(0)
    files = [file for module in list(sys.modules.values()) if (file := _file_of(module))]
    versions = _versions(files)
    connection.send(True)
    # The script's path may lead through a link that is moved to a new release.
    shown, environment, _ = serve_forks(
        connection, client, lambda _: _versions(files) == versions and home_of(command) == home
    )
    if str(home) in sys.path:  # it may have moved since that check
        sys.path[sys.path.index(str(home))] = str(home_of(command))
    gc.enable()
    atexit.register(gc.unfreeze)  # libraries expect their objects to be collected at the end
    del os.environ[ROOM]
    os.environ.update(environment)
    _show_in_proc(shown, environment)
    importlib.invalidate_caches()
    at_start = dict(os.environ)
    prepare_rank(is_fork=True)
    call_hook("enter", True)
    if not os.environ.get(HOOK):  # a dry run injects its faults only into forks
        watch_imports(read, shown, at_start)
    try:
        run_main(shown[1 + (shown[1] == "-u") :])  # ``command``, perhaps with the arguments of --resume
    except BaseException as error:
        script_ended(error)
        raise
    script_ended(None)


def _import(statements: list[str], variables: frozenset[str], reads: dict[str, set[str]]) -> Refusal | None:
    """Run ``statements``, and note in ``reads`` which variables each has read."""
    checks_by_nvml = NVML_CHECK in os.environ
    os.environ.setdefault(NVML_CHECK, "1")
    for statement in statements:
        known = set(sys.modules)
        with variables_read() as read, contextlib.suppress(Exception):  # a rank will report the error
            exec(statement, {})
        library, reads[statement] = library_of(statement), read
        if reason := _obstacle(read) or _failure_of(library):
            return Refusal(library, reason, statement)
        # Only the variables of what it loads count, since some libraries look through the whole environment.
        loaded = sys.modules.keys() - known | {library}
        if early := sorted(name for name in read & variables if name.partition("_")[0].lower() in loaded):
            return Refusal(library, f"reads {early[0]}, which the script sets", statement)
    if not checks_by_nvml:
        del os.environ[NVML_CHECK]
    return None


@contextlib.contextmanager
def variables_read() -> Iterator[set[str]]:
    """Collect the names that Python code looks up in ``os.environ``."""
    read: set[str] = set()
    kind: Any = type(os.environ)
    original = kind.__getitem__

    def noting(environment: object, name: str) -> object:
        read.add(name)
        return original(environment, name)

    kind.__getitem__ = noting
    try:
        yield read
    finally:
        kind.__getitem__ = original


def _obstacle(read: set[str]) -> str:
    """Return why forks of this process would differ from new processes, or "" if they would not."""
    if own := sorted(read & RANK_VARIABLES):
        return f"reads {own[0]}"
    if threading.active_count() > 1 or _has_native_threads():
        return "starts a thread"
    return "initialises the GPU driver" if _uses_gpu() else ""


def _failure_of(library: str) -> str:
    """Return "fails" if the import of ``library`` has failed half-way, or else "". Such an import leaves
    submodules loaded, so a fork that repeated it would get a different error than a new process."""
    has_parts = library not in sys.modules and any(
        name.startswith(f"{library}.") for name in list(sys.modules)
    )
    return "fails" if has_parts else ""


def _has_native_threads() -> bool:
    """Return whether a library has threads that it does not stop before a fork. OpenBLAS stops its threads,
    but OpenMP does not, and a forked child would wait for ever for the missing threads of that pool."""
    if _count_threads() > 1:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of this very danger
            if (trial := os.fork()) == 0:
                os._exit(0)
        os.waitpid(trial, 0)
    if _count_threads() > 1:
        time.sleep(THREAD_EXIT_S)
    return _count_threads() > 1


def _count_threads() -> int:
    count = 0
    for name in Path("/proc/self/task").glob("*/comm"):
        with contextlib.suppress(OSError):  # it has just ended
            count += name.read_text().strip() not in HARMLESS_THREADS
    return count


def _uses_gpu() -> bool:
    with contextlib.suppress(OSError):  # it is not loaded
        driver = ctypes.CDLL("libcuda.so.1", os.RTLD_NOLOAD)
        if driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != CUDA_ERROR_NOT_INITIALIZED:
            return True
    opened = (os.path.realpath(link) for link in Path("/proc/self/fd").iterdir())
    return any(file.startswith(("/dev/kfd", "/dev/dri/", "/dev/accel")) for file in opened)  # other makers


def _file_of(module: object) -> str | None:
    """Return the file of ``module`` from its dictionary, since asking a lazy module may start an import."""
    with contextlib.suppress(AttributeError):
        file = object.__getattribute__(module, "__dict__").get("__file__")
        return file if isinstance(file, str) else None
    return None


def _versions(files: list[str]) -> list[tuple[int, int, int] | None]:
    def version(file: str) -> tuple[int, int, int] | None:
        try:
            found = os.stat(file)
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns, found.st_size

    return [version(file) for file in files]


def _show_in_proc(arguments: list[str], environment: dict[str, str]) -> None:
    """Make ``ps``, ``pkill -f`` and /proc show the rank's command line and environment, by overwriting the
    memory from which they read them. The client has reserved room for both.
    """
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    if len(fields) < 49 or "0" in fields[45:49]:  # some sandboxes do not tell
        return
    start, end, variables, variables_end = map(int, fields[45:49])
    line = b"\0".join(map(os.fsencode, arguments))
    if len(line) < end - start:
        ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)
    before, marker, after = ctypes.string_at(variables, variables_end - variables).partition(
        f"{ROOM}=".encode()
    )
    own = b"".join(os.fsencode(f"{name}={value}\0") for name, value in environment.items()) + marker
    if marker and len(own) <= len(marker) + after.index(b"\0"):
        ctypes.memmove(variables + len(before), own, len(own))
