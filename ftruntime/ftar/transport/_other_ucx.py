"""Keeps the UCX of nixl's wheel apart from another UCX in the process (ftar/README.md).

The loader looks for a symbol in the process's global libraries first. If another UCX is among them, the
wheel's would use a mix of both, load none of its modules for NICs and GPUs, and crash at exit.
``RTLD_DEEPBIND`` makes a library look in its own dependencies first.
"""

import ctypes
import os
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from .wire import WireError

MODULES: Final = "UCX_MODULES"
# As UCX loads its modules: lazily, so that an older driver need not have every function.
MODE: Final = os.RTLD_LAZY | getattr(os, "RTLD_DEEPBIND", 0)


def other_ucx() -> Path | None:
    """Return a library of the UCX whose symbols are global in this process, or None if there is none."""
    process = ctypes.CDLL(None)
    for name in ("ucs_load_modules", "ucm_set_event_handler"):
        if hasattr(process, name):
            return _library_of(getattr(process, name))
    return None


def keep_apart(library: Path) -> None:
    """Load the wheel's libucp, which is ``library``, and its modules so that they bind to each other, if
    another UCX is global. Raises WireError, with nothing loaded, if that is not possible."""
    other = other_ucx()
    if other is None or other.parent == library.parent:
        return
    if not library.is_absolute():  # a nixl that was built from source uses the system's UCX
        return
    allocator = _other_allocator()
    if allocator is None:
        os.environ["NIXL_UCX_DEEPBIND"] = "1"  # for nixl's plug-in, which nixl loads itself
    if _open(library, os.RTLD_LAZY | os.RTLD_NOLOAD):
        return
    if allocator is not None:
        # Bound to its own dependencies, UCX would give this allocator's blocks to the ``free`` of libc.
        raise WireError(
            f"nixl's UCX cannot run beside both another UCX ({other}) and a replaced malloc ({allocator}): "
            "take one of them out of the process, as by unsetting LD_PRELOAD"
        )
    _fill_libcs_environ()
    wanted = os.environ.get(MODULES)
    # UCX reads this once. It would load its modules without RTLD_DEEPBIND, also from within other modules.
    os.environ[MODULES] = "none"
    try:
        if not _open(library):
            raise WireError(f"{library} cannot be loaded: reinstall nixl")
    finally:
        del os.environ[MODULES]
        if wanted is not None:
            os.environ[MODULES] = wanted
    for module in sorted(library.parent.glob("ucx/libuc[mst]_*.so*")):
        if all(_is_enabled(name, wanted or "all") for name in module.name.split(".")[0].split("_")[1:]):
            _load_module(module)


def _other_allocator() -> Path | None:
    """Return the library that has replaced libc's allocator, if one has. ``malloc`` would not tell: in
    Debian's Python its address is that of a stub in the program."""
    used = _library_of(ctypes.CDLL(None).posix_memalign)
    return None if used == _library_of(ctypes.CDLL("libc.so.6").posix_memalign) else used


def _fill_libcs_environ() -> None:
    """Give libc's own ``environ`` an empty list. It is null if the program has a copy of the variable, as
    Debian's Python has, and UCX would crash when it looks there for unused settings."""
    libc = ctypes.CDLL("libc.so.6")
    libc.calloc.restype = ctypes.c_void_p
    environ = ctypes.c_void_p.in_dll(libc, "environ")
    environ.value = environ.value or libc.calloc(1, ctypes.sizeof(environ))


def _is_enabled(name: str, wanted: str) -> bool:
    """Apply a value of ``UCX_MODULES``, such as ``^ib,cma``, to the module ``name``."""
    is_listed = any(fnmatchcase(name, pattern) for pattern in wanted.removeprefix("^").split(","))
    return wanted == "all" or is_listed != wanted.startswith("^")


def _load_module(module: Path) -> None:
    """Load and initialise ``module`` as UCX does, which skips one whose driver is missing."""
    uses_system_verbs = module.name.startswith("libuct_ib.") and "libibverbs" in os.getenv("LD_PRELOAD", "")
    if not (handle := _open_on_system_verbs(module) if uses_system_verbs else _open(module)):
        return
    initialise = getattr(ctypes.CDLL(str(module), handle=handle), "ucs_module_global_init", None)
    if initialise is not None and _library_of(initialise).name == module.name:  # and not a dependency's
        initialise()


def _open_on_system_verbs(module: Path) -> int | None:
    """Load ``module`` with the preloaded libibverbs in place of the wheel's, which drives only mlx5 NICs.

    With ``RTLD_DEEPBIND``, preloading has no effect. But the module looks for the wheel's copy in the folder
    above itself, so it is loaded through a link, above which that name leads to the preloaded library.
    """
    system = getattr(ctypes.CDLL(None), "ibv_get_device_list", None)
    if system is None:
        return _open(module)
    with tempfile.TemporaryDirectory() as folder:
        for copy in module.parents[1].glob("libibverbs-*"):
            Path(folder, copy.name).symlink_to(_library_of(system).absolute())
        link = Path(folder, "ucx", module.name)
        link.parent.mkdir()
        link.symlink_to(module)
        return _open(link)


def _open(library: Path, mode: int = MODE) -> int | None:
    """Return the handle of ``library``, or None if it cannot be loaded. ctypes would add ``RTLD_NOW``."""
    dlopen = ctypes.CDLL(None).dlopen
    dlopen.restype = ctypes.c_void_p
    handle: int | None = dlopen(os.fsencode(library), mode)
    return handle


def _library_of(function: Any) -> Path:
    found = (ctypes.c_char_p * 4)()  # a Dl_info, which begins with the name of the file
    ctypes.CDLL(None).dladdr(function, found)
    return Path(os.fsdecode(found[0] or b""))
