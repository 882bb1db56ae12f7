"""Runs a function as soon as a module has been imported, so that a hook never imports a library itself."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def when_imported(name: str, act: Callable[[], object]) -> None:
    """Call ``act`` right after the module ``name`` has run, or now if it has run already."""
    if name in sys.modules:
        act()
    else:
        sys.meta_path.insert(0, _Finder(name, act))


class _Finder:
    """An import hook that wraps the loader of the module ``name``, to call ``act`` once it has run."""

    def __init__(self, name: str, act: Callable[[], object]) -> None:
        self._name = name
        self._act = act
        self._searching = False

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is None or spec.loader is None:
            return spec
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_act(module: ModuleType) -> None:
            is_awaited = module.__name__ == name  # pytest and zip files have one loader for many modules
            execute(module)
            if is_awaited and self in sys.meta_path:
                sys.meta_path.remove(self)
                self._act()

        loader.exec_module = execute_and_act
        return spec
