"""The ``sitecustomize`` of each Python that a rehearsed program starts.

It installs mock GPUs when that Python imports torch, so others start as fast as ever. It imports only the
standard library, because the interpreter may be one without fthsdp.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

SETTINGS = "rehearsal.pickle"
_after_trainer: list[Callable[[], None]] = []


class AfterImport:
    """A finder for ``sys.meta_path`` that calls ``then`` as soon as the module ``name`` has been imported."""

    def __init__(self, name: str, then: Callable[[], object]) -> None:
        self._name = name
        self._then = then
        self._searching = False

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Find the module as usual, and extend its loader. Other modules are left to other finders."""
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_call(module: ModuleType) -> None:
                execute(module)
                sys.meta_path.remove(self)
                self._then()

            spec.loader.exec_module = execute_and_call  # type: ignore[method-assign]
        return spec


def _join_rehearsal() -> None:
    if importlib.util.find_spec("ftruntime") is None:
        raise ImportError(f"{sys.executable} has no fthsdp, and so no mock GPUs: install fthsdp there")
    settings = os.path.join(os.path.dirname(__file__), SETTINGS)
    _after_trainer.append(importlib.import_module("emulator.rehearsal.rank").prepare_child(settings))


def _run_hidden_sitecustomize() -> None:
    """Run the ``sitecustomize`` that Python would have found without this one."""
    others = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
    spec = PathFinder.find_spec(__name__, others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, AfterImport("torch", _join_rehearsal))
    sys.meta_path.insert(0, AfterImport("ftruntime.train.job", lambda: _after_trainer[0]()))
    _run_hidden_sitecustomize()
