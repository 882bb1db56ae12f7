"""Loads fthsdp's own packages under private names, and calls the hook (``hook.py``) under such a name.

A user's script may have its own module named ``emulator``, ``faultinject`` or ``conformance``. So ours are
loaded there as ``_fthsdp.emulator`` and so on, and their import statements are redirected. A script that has
no such module and imports ours gets the same objects. This file needs only the standard library, because the
interpreter may be one without fthsdp, and as old as Python 3.10. ``pyproject.toml`` lists what that may load.
"""

from __future__ import annotations

import builtins
import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, Final

HOOK: Final = "FTHSDP_HOOK"
FREED: Final = ("emulator", "faultinject", "conformance")
ROOT: Final = Path(__file__).parents[3]
PREFIX: Final = f"{__name__}."
__path__ = [str(ROOT)]

_IS_OLD: Final = sys.version_info < (3, 14)
# Through these, the hooks reach source that an older Python cannot read.
_NEED_NEW: Final = ("emulator.dry_run.rank", "emulator.gpu.own_errors", "conformance.crashtest.probe.trainer")
# The runtime is shared with the script. An interpreter that lacks it gets a private one, and so does an older
# one, which may have an earlier release.
_SHARES_RUNTIME: Final = not _IS_OLD and importlib.util.find_spec("ftruntime") is not None
_REDIRECTED: Final = FREED if _SHARES_RUNTIME else (*FREED, "ftruntime")


def _import(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
    """Replace ``__import__`` in privately loaded modules, so that they import our packages privately too."""
    top = name.partition(".")[0]
    if level or top not in _REDIRECTED:
        return builtins.__import__(name, globals, locals, fromlist, level)
    module = builtins.__import__(PREFIX + name, globals, locals, fromlist)
    return module if fromlist else sys.modules[PREFIX + top]


class _PrivateLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = {**vars(builtins), "__import__": _import}
        super().exec_module(module)


class _PrivateFinder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        if name == "ftruntime.train.job" and "torch" not in sys.modules and os.environ.get(HOOK):
            importlib.import_module("torch")  # Or the hook would run amid the module that it adapts.
            return importlib.util.find_spec(name)
        if not name.startswith(PREFIX) or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        if _IS_OLD and name.removeprefix(PREFIX) in _NEED_NEW:
            raise ImportError(
                f"{sys.executable} is too old for mock GPUs and the Trainer: name Python 3.14 or newer, "
                "with fthsdp"
            )
        if name == f"{PREFIX}faultinject" and (_IS_OLD or not importlib.util.find_spec("msgspec")):
            spec.loader = spec.origin = None  # its vocabulary needs both, and ``live`` needs neither
        elif spec.origin:
            spec.loader = _PrivateLoader(name, spec.origin)
        return spec


class _Aliases:
    """An import finder that returns the private module when a script imports ours by its public name."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        top = name.partition(".")[0]
        if top not in FREED or (name != top and sys.modules[top].__name__ == top):
            return None
        found = (finder.find_spec(name, path) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, found), None)
        if spec is None or not Path(spec.origin or "").resolve().is_relative_to((ROOT / top).resolve()):
            return spec
        return ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = load(module.__name__)


_ALIASES: Final = _Aliases()
sys.meta_path.insert(0, _PrivateFinder())


def load(name: str) -> ModuleType:
    """Import fthsdp's module ``name`` under ``PREFIX``, so that the script may have a module of that name."""
    return importlib.import_module(PREFIX + name)


def call_hook(function: str, *arguments: object) -> None:
    """Call ``function`` of the module in ``FTHSDP_HOOK``, now or as soon as torch has been imported."""
    name = os.environ[HOOK]

    def call() -> None:
        if _ALIASES not in sys.meta_path:
            sys.meta_path.insert(0, _ALIASES)
        try:
            module = load(name)
        except ModuleNotFoundError as error:
            raise ImportError(f"{sys.executable} has no {error.name}: install fthsdp there") from error
        getattr(module, function)(*arguments)

    _import("ftruntime.system.after_import", fromlist=["when_imported"]).when_imported("torch", call)
