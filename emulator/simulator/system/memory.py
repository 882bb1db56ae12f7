"""Gives each virtual process its own global variables, although all share one copy of each module.

A package's variables are found by their form, so no list has to follow its code: containers that are empty
after the import, locks, objects of its own classes, class variables, and names that are declared ``global``.
"""

import copy
import inspect
import os
import re
import sys
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import thread as thread_pools
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import starmap
from types import ModuleType
from typing import Any, Final

from .kernel import Process, Task
from .threads import Lock

Variable = tuple[Any, str]  # a module or class, and a name in it


@dataclass
class _Image:
    """The values of one process. Those that are only ``mutated`` come with their namespace and name."""

    assigned: list[object]
    mutated: list[tuple[dict[str, Any], str, object]]
    main: ModuleType


class Memory:
    """Exchanges the private variables whenever another process gets the processor."""

    def __init__(self) -> None:
        self._assigned: list[Variable] = []
        self._mutated: list[Variable] = []
        self._first_values: dict[Variable, object] = {}
        self._images: dict[Process, _Image] = {}
        self._loaded: Process | None = None
        self.add((sys, "argv"), (sys, "excepthook"), (thread_pools, "_shutdown"))
        self.add((thread_pools, "_threads_queues"), is_assigned=False)

    def add(self, *variables: Variable, is_assigned: bool = True) -> None:
        """Make ``variables`` private. Each process begins with a copy of their present values."""
        assert self._loaded is None, "no process has run yet"
        (self._assigned if is_assigned else self._mutated).extend(variables)
        self._first_values |= {variable: getattr(*variable) for variable in variables}

    def add_package(self, package: str) -> None:
        """Make the variables of those modules of ``package`` private that have been imported."""
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] == package and module.__name__ == name:
                self.add(*_assigned_in(module))
                mutable = [key for key, value in vars(module).items() if _is_state(key, value, package)]
                self.add(*((module, key) for key in mutable), is_assigned=False)

    def load(self, task: Task) -> None:
        """Put the variables of the process of ``task`` in place."""
        process = task.process
        if process is self._loaded:
            return
        present: list[object] = list(starmap(getattr, self._assigned))
        if self._loaded is not None:
            image = self._images[self._loaded]
            image.assigned, image.main = present, sys.modules["__main__"]
        image = self._images.get(process) or self._images.setdefault(process, self._new_image(process))
        for index, value in enumerate(image.assigned):
            if value is not present[index]:
                setattr(*self._assigned[index], value)
        for namespace, name, value in image.mutated:
            namespace[name] = value
        sys.modules["__main__"] = image.main
        self._loaded = process

    def _new_image(self, process: Process) -> _Image:
        copies: dict[int, object] = {}  # a variable that several modules import stays one object
        own = {variable: copy.deepcopy(value, copies) for variable, value in self._first_values.items()}
        mutated: list[Any] = [(vars(module), name, own[module, name]) for module, name in self._mutated]
        mutated.append((vars(os.environ), "_data", process.environment))
        return _Image([own[variable] for variable in self._assigned], mutated, ModuleType("__main__"))


def _assigned_in(module: ModuleType) -> Iterator[Variable]:
    source = inspect.getsource(module)
    for name in sorted(set(re.findall(r"\n +global (\w+)\n", source))):
        yield module, name
    for name in re.findall(r"\n    ([a-z_]+): ClassVar.* = ", source):
        for value in vars(module).values():
            if isinstance(value, type) and value.__module__ == module.__name__ and name in vars(value):
                yield value, name


def _is_state(name: str, value: object, package: str) -> bool:
    kind = type(value)
    if kind in (dict, list, set, weakref.WeakSet, weakref.WeakKeyDictionary):
        return not value and not name.startswith("__")
    is_own = kind.__module__.partition(".")[0] == package and kind.__bases__ == (object,)
    return (is_own and kind.__eq__ is object.__eq__) or kind in (Lock, threading.Event, ExitStack)


memory: Final = Memory()
