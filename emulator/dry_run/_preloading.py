"""Installs the mock GPUs and imports torch's parts once, for all nodes of a dry run on one machine.

Each node's warm process would otherwise repeat that work, and again after each loss of the node.
"""

import contextlib
import gc
import os
from collections.abc import Sequence

from ftruntime.launch.hook import call_hook
from ftruntime.launch.ranks.program import ALWAYS_LIBRARIES, LibraryImports
from ftruntime.launch.ranks.warm_generators import noting_generators
from ftruntime.launch.ranks.warm_ranks import LATER, VARIABLE


def preload(command: Sequence[str]) -> dict[str, str]:
    """Do what a warm process does for ``command``, with only the libraries that are known to survive a fork.

    Returns the variables that this has set. They are for warm processes only: with them, a launcher or a node
    would see the mock's GPUs, which belong to the ranks.
    """
    if os.environ.get(VARIABLE) == "off":
        return {}
    found = LibraryImports(command, ALWAYS_LIBRARIES)
    implied = (*LATER, *found.implied) if found.complete else ()
    before = dict(os.environ)
    gc.disable()  # imports leave little garbage
    with noting_generators():
        call_hook("prepare")
        for statement in (*found.statements, *implied):
            with contextlib.suppress(Exception):  # a rank will report the error
                exec(statement, {})
    gc.freeze()
    gc.enable()
    changed = dict(os.environ.items() - before.items())
    os.environ.clear()
    os.environ.update(before)
    return changed
