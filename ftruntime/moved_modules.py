"""Keeps the module names of earlier releases importable, as listed in ``moved_modules.txt``.

An old name gives the very module that the new name gives, so classes and patches are shared. Nothing is
imported before a program asks for an old name.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
PACKAGES: Final = ("ftruntime.", "emulator.", "faultinject.", "fthsdp.")


@cache
def new_names() -> dict[str, str]:
    """Return today's name for each old name of a module."""
    lines = Path(__file__).with_suffix(".txt").read_text(encoding="ascii").splitlines()
    return dict(line.split() for line in lines if not line.startswith("#"))


class MovedModules:
    """Finds and loads a module by its old name. It must be first in ``sys.meta_path``: otherwise the files of
    a moved package would be found through its new path, and loaded a second time."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name.startswith(PACKAGES) and name in new_names():
            if not Path(next(iter(path or ()), ROOT)).resolve().is_relative_to(ROOT):
                return None  # a script has its own package of that name
            return ModuleSpec(name, self)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """Import the module by its new name, and put it in ``sys.modules`` in place of the empty ``module``.
        The import statement returns whatever is there."""
        moved = import_module(new_names()[module.__name__])
        for old, new in new_names().items():
            # A package that became one module has no path in which Python would look for its files.
            if new == moved.__name__ and old.startswith(module.__name__):
                sys.modules[old] = moved


sys.meta_path.insert(0, MovedModules())
