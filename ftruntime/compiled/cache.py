"""Caches the *core*, the protocol's and the emulator's busiest modules compiled by mypyc, in the user's cache
folder. The core is built in the background after the first long emulation.

Only the command line uses the cache, and only while ``FTHSDP_COMPILED`` is unset. A core is found by the
digest of its sources and the Python ABI, so a stale one is never loaded. Whatever prevents a build leaves the
Python core in use, which gives the same results.
"""

import contextlib
import fcntl
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator
from pathlib import Path

from ..system.native import BuildError, cache_folder, require_private
from . import finder

WORTH_A_BUILD_S = 30.0  # shorter commands start no build, which takes minutes of one processor
RETRY_AFTER_S = 24 * 3600  # of a build that failed or was killed
UNUSED_FOR_S = 7 * 24 * 3600  # cores are deleted after this
LOG = "build.log"


@contextlib.contextmanager
def cached_core() -> Iterator[None]:
    """Use the cached compiled modules in this ``with`` block and in child processes. If the cache has none
    and the block ran for long, start compiling them for later runs."""
    if finder.VARIABLE in os.environ or any(name in sys.modules for name in finder.CORE):
        yield
        return
    folder = core_folder()
    found, began = _activate(folder), time.monotonic()
    yield
    if found or time.monotonic() - began < WORTH_A_BUILD_S:
        return
    if missing := missing_tool():
        print(f"a compiled core would make such a run faster, but {missing}", file=sys.stderr)
    elif start_build(folder):
        where = f"({folder / LOG}; {finder.VARIABLE}={finder.OFF} prevents this)"
        print(f"compiling the emulator's core in the background for later runs {where}", file=sys.stderr)


def core_folder() -> Path:
    """Return the cache folder for the mypyc-compiled modules of these sources and this Python version."""
    return cache_folder() / f"core-{sysconfig.get_config_var('SOABI')}-{finder.fingerprint()[:20]}"


def missing_tool() -> str:
    """Return a message that names a tool which the mypyc build needs and this machine lacks, or ""."""
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    if importlib.util.find_spec("mypyc") is None or importlib.util.find_spec("setuptools") is None:
        return "fthsdp's extra 'compiled' is not installed"
    if shutil.which(compiler) is None:
        return f"there is no C compiler {compiler}"
    if not Path(sysconfig.get_path("include"), "Python.h").is_file():
        return "the headers of Python are not installed"
    return ""


def start_build(folder: Path, opt_level: str = "3") -> subprocess.Popen[bytes] | None:
    """Start a detached process that compiles the busiest modules with mypyc into ``folder``, and return it.
    Return None if a build is running, failed recently or cannot work."""
    if missing_tool():
        return None
    command = [
        "nice",
        "-n19",
        sys.executable,
        "-m",
        "ftruntime.compiled.build",
        str(folder),
        "--opt-level",
        opt_level,
    ]
    try:
        folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        require_private(folder.parent)
        with (folder.parent / "core.lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # the build inherits it, and holds it to its end
            _delete_old(folder.parent)
            folder.mkdir()
            with (folder / LOG).open("w") as log:
                return subprocess.Popen(
                    command, cwd=finder.ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                    pass_fds=[lock.fileno()], start_new_session=True,
                )  # fmt: skip
    except OSError, BuildError:
        return None


def _activate(folder: Path) -> bool:
    try:
        require_private(folder.parent)
        if (folder / finder.STAMP).read_text(encoding="ascii") != finder.fingerprint():
            return False
    except OSError, BuildError:
        return False
    with contextlib.suppress(OSError):  # the cache of a container image may be read-only
        os.utime(folder)
    os.environ[finder.VARIABLE] = str(folder)
    sys.meta_path.insert(0, finder.CompiledCore(folder))
    return True


def _delete_old(cache: Path) -> None:
    for folder in cache.glob("core-*"):
        kept_s = UNUSED_FOR_S if (folder / finder.STAMP).exists() else RETRY_AFTER_S
        if time.time() - folder.stat().st_mtime > kept_s:
            shutil.rmtree(folder, ignore_errors=True)
