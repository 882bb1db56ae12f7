"""Starts a forked rank anew if a library was preloaded with other variables than its script has set by then.

The search of the script's source (``program.py``) ends the preloading at each change that it sees. It misses
one inside an installed package's function. This compares the values themselves, at the script's own import.
"""

import builtins
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from ftruntime.launch.hook import SITE
from ftruntime.observe import inform

from .program import LATE_VARIABLES, library_of


def watch_imports(read: Mapping[str, set[str]], command: Sequence[str], environment: dict[str, str]) -> None:
    """Call it just before the script. ``read`` has the variables that each preloaded import statement has
    read. ``command`` and ``environment`` would start this rank as a new process."""
    waiting = {statement: names for statement, names in read.items() if names}
    at_start = dict(os.environ)
    rank, usual_import = os.getpid(), builtins.__import__

    def watched(
        name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> Any:
        # Once it has met other ranks, a new process could not take this one's place.
        has_met = getattr(sys.modules.get("torch.distributed"), "is_initialized", bool)()
        if has_met or os.getpid() != rank:
            waiting.clear()
        statements = [f"from {name} import {each}" for each in fromlist or ()] or [f"import {name}"]
        for statement in statements if not level else ():
            changed = (each for each in waiting.pop(statement, ()) if os.getenv(each) != at_start.get(each))
            if variables := sorted(each for each in changed if not LATE_VARIABLES.fullmatch(each)):
                _start_anew(library_of(statement), variables[0], command, environment)
        if not waiting and builtins.__import__ is watched:
            builtins.__import__ = usual_import
        return usual_import(name, globals, locals, fromlist, level)

    builtins.__import__ = watched


def _start_anew(library: str, variable: str, command: Sequence[str], environment: dict[str, str]) -> NoReturn:
    inform(
        f"the script sets {variable} before it imports {library}, which was preloaded, so this rank starts "
        "anew: set it outside the script for quick restarts"
    )
    sys.stdout.flush()
    paths = filter(None, [str(SITE), environment.get("PYTHONPATH")])
    os.execve(command[0], list(command), environment | {"PYTHONPATH": os.pathsep.join(paths)})
