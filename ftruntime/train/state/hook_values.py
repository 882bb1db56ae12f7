"""Names the plain values that an update hook sets and a step reads, such as a temperature.

They are in no state, and no hook has run yet when a resumed job trains its first step.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections import Counter
from collections.abc import Callable, Iterable
from types import CodeType, FunctionType
from typing import Any

from torch import nn

from ftruntime.observe import say
from ftruntime.protocol.description import some
from ftruntime.train.membership.own_code import is_own_module

from .reachable import reachable_values


class HookValues:
    """Watches what hooks do to ``model`` and to their variables. The objects in ``saved`` are exempt."""

    def __init__(self, model: nn.Module, saved: Iterable[object]) -> None:
        self._model = model
        self._saved = list(saved)
        self._calls = Counter[int]()
        self._named: set[str] = set()

    def run(self, hook: Callable[[Any], object], update: object, watches: bool) -> None:
        """Call ``hook(update)``. The search is slow, so only a hook's calls 1, 2, 4 and so on are watched."""
        self._calls[id(hook)] += 1
        is_due = watches and self._calls[id(hook)].bit_count() == 1
        roots = [("model", self._model), ("hook", hook)] if is_due else []
        before = reachable_values(roots, self._saved)
        hook(update)
        after = reachable_values(roots, self._saved)
        changed = {name for name, text in after.items() if before.get(name, text) != text}
        read = _names_read(self._model) if changed - self._named else set()
        used = {n for n in changed if n.startswith("model.") or re.findall(r"[^\W\d]\w*", n)[-1] in read}
        if names := sorted(used - self._named):
            self._named.update(names)
            say(
                f"a hook sets {some(names)}, which the first step after a restart lacks: set it in "
                "the loop's body from step.number, or keep it in a dict that the Trainer has in state="
            )


def _names_read(model: nn.Module) -> set[str]:
    """Return the names and keys that the script's running loops, its modules, and their functions load."""
    waiting: list[Any] = list({type(module).forward for module in model.modules()})
    names: set[str] = set()
    frame = inspect.currentframe()
    while frame is not None:
        if is_own_module(frame.f_globals.get("__name__", ""), frame.f_code.co_filename):
            for loop in dis.get_instructions(frame.f_code):
                if loop.offset == frame.f_lasti and loop.opname == "FOR_ITER":
                    names |= (loaded := _loaded(frame.f_code, range(loop.offset, loop.argval)))
                    waiting += map(frame.f_globals.get, loaded)
        frame = frame.f_back
    for one in waiting:
        if type(one) is FunctionType and is_own_module(one.__module__ or "", one.__code__.co_filename):
            loaded = _loaded(one.__code__, range(len(one.__code__.co_code)))
            waiting += map(one.__globals__.get, loaded - names)
            names |= loaded
        elif issubclass(type(one), nn.Module):
            waiting.append(type(one).forward)
    return names


def _loaded(code: CodeType, offsets: range) -> set[str]:
    loads = (one for one in dis.get_instructions(code) if one.offset in offsets and "LOAD" in one.opname)
    return {one.argval for one in loads if isinstance(one.argval, str)}
