"""Shared libraries built from C++ sources of the package, on first use, into a cache of the user.

The cache is ``$FTHSDP_CACHE``, else ``$XDG_CACHE_HOME/fthsdp``, else ``~/.cache/fthsdp``. The compiler is
``$CXX``, else the first of ``COMPILERS``. A library that is in the cache needs no compiler, so a container
image can be built with one and run without.
"""

import contextlib
import fcntl
import hashlib
import os
import platform
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

CACHE_VARIABLE = "FTHSDP_CACHE"
COMPILERS = ("c++", "g++", "clang++")
FLAGS = ("-std=c++17", "-O2", "-fPIC", "-shared", "-pthread")
BUILD_SECONDS = 900


class BuildError(RuntimeError):
    """A library cannot be built. The message is one line and names the remedy."""


class NoCompiler(BuildError):
    """A library cannot be built, because this machine has no C++ compiler."""


def build_library(source: Path, flags: Sequence[str] = (), *, key: str = "") -> Path:
    """Return the path of the shared library made from ``source``, and compile it unless it is cached.

    ``flags`` follow ``FLAGS`` and the source, so they can override the former and name libraries. The cache
    entry depends on the source, the ``*.h`` files beside it, the flags, the platform and ``key``, which names
    whatever else matters, such as the version of a linked library. Of processes that ask at the same time
    one compiles and the others wait. Raises BuildError.
    """
    library = _cached(source, flags, key)
    folder = library.parent
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        require_private(folder)
        if not library.exists():
            _build_once(source, flags, library)
    except OSError as error:
        remedy = f"set {CACHE_VARIABLE} to a folder that you can write"
        raise BuildError(f"cannot build {source.name} in {folder} ({error.strerror}): {remedy}") from error
    return library


def needs_compiling(source: Path, flags: Sequence[str] = (), *, key: str = "") -> bool:
    """Return whether ``build_library`` would run a compiler for these arguments."""
    try:
        return not _cached(source, flags, key).exists() and bool(_compiler(source))
    except NoCompiler, OSError:
        return False


def _cached(source: Path, flags: Sequence[str], key: str) -> Path:
    return cache_folder() / f"{source.stem}-{_digest(source, flags, key)}.so"


def cache_folder() -> Path:
    if named := os.environ.get(CACHE_VARIABLE):
        return Path(named).absolute()
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "fthsdp").absolute()


def _digest(source: Path, flags: Sequence[str], key: str) -> str:
    texts = [file.read_bytes() for file in (source, *sorted(source.parent.glob("*.h")))]
    system = (platform.system(), platform.machine(), platform.libc_ver())  # hosts may share a home folder
    return hashlib.sha256(repr((texts, FLAGS, tuple(flags), system, key)).encode()).hexdigest()[:20]


def require_private(folder: Path) -> None:
    """Raises BuildError if another user could have put code into ``folder``."""
    status = folder.stat()
    if status.st_uid not in (os.geteuid(), 0) or status.st_mode & 0o002:
        remedy = f"set {CACHE_VARIABLE} to a folder of your own"
        raise BuildError(f"other users can write to {folder}, so no code is loaded from it: {remedy}")


def _build_once(source: Path, flags: Sequence[str], library: Path) -> None:
    with library.with_suffix(".lock").open("a") as lock:
        # The lock only saves work. Where the file system has none, the atomic rename keeps builds apart.
        with contextlib.suppress(OSError):
            fcntl.lockf(lock, fcntl.LOCK_EX)
        if library.exists():
            return
        with tempfile.TemporaryDirectory(dir=library.parent) as temporary:
            built = Path(temporary, library.name)
            command = [*_compiler(source), *FLAGS, str(source), *flags, "-o", str(built)]
            _compile(command, source, library.with_suffix(".log"))
            built.replace(library)


def _compiler(source: Path) -> list[str]:
    if named := shlex.split(os.environ.get("CXX", "")):
        if shutil.which(named[0]) is None:
            raise NoCompiler(f"CXX={named[0]} is not a program, and {source.name} needs a C++ compiler")
        return named
    for name in COMPILERS:
        if shutil.which(name):
            return [name]
    raise NoCompiler(f"{source.name} needs a C++ compiler and none was found: install g++, or set CXX")


def _compile(command: list[str], source: Path, log: Path) -> None:
    try:
        result = subprocess.run(command, capture_output=True, timeout=BUILD_SECONDS)
    except subprocess.TimeoutExpired:
        raise BuildError(f"{command[0]} did not compile {source.name} within {BUILD_SECONDS} s") from None
    if result.returncode:
        log.write_bytes(shlex.join(command).encode() + b"\n" + result.stdout + result.stderr)
        raise BuildError(
            f"{command[0]} cannot compile {source.name}: see {log}, or set CXX to another compiler"
        )
