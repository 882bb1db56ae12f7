"""Lists the objects of a process whose other threads keep running."""

from __future__ import annotations

import gc
import operator
from itertools import chain, compress, repeat, starmap
from typing import Any


def get_objects() -> list[Any]:
    """Return what ``gc.get_objects`` does, but no tuples.

    If another thread is in ``tuple(generator)``, a second reference to its unfinished tuple gives it a
    ``SystemError``. So the three stages are lazy, and run in the one call of ``list``, which keeps the GIL.
    """
    found: list[Any] = []
    fill = map(found.extend, starmap(gc.get_objects, [()]))
    others = compress(found, map(operator.is_not, map(type, found), repeat(tuple)))
    clear = starmap(found.clear, [()])
    kept = list(chain(fill, others, clear))
    result = kept[1:-1]  # ``fill`` and ``clear`` each yield None
    kept.clear()  # it has found itself, and that cycle would keep every tensor alive
    return result
