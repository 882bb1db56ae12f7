"""Remembers what the CPU has computed from placeholders.

A skipped operator leaves the same placeholders in every layer. So the small operators that follow it, such as
a router's softmax or the root in a norm, get the same bytes again and again.
"""

import ctypes
import sys
from collections.abc import Hashable
from typing import Final

from .streams import Action

CALL_BYTES: Final = 1 << 20  # of all tensors of a call; copies of more take as long as most kernels
KEPT_BYTES: Final = 16 << 20
ENTRY_BYTES: Final = 2048  # of the key and the objects
# The memory of this process, by address. Unlike ``ctypes.string_at``, a slice copies nothing.
MEMORY: Final = memoryview((ctypes.c_char * sys.maxsize).from_address(0)).cast("B")


class Repeats:
    """Holds the inputs and the results of the last call with each key."""

    def __init__(self) -> None:
        self._last: dict[Hashable, tuple[list[bytes], list[bytes]]] = {}
        self._bytes = 0

    def run(
        self, key: Hashable, compute: Action, inputs: list[memoryview], results: list[memoryview]
    ) -> None:
        """Have the same effect as ``compute``, which writes ``results`` from ``inputs``. ``key`` must hold
        their sizes, and all else that the results depend on."""
        last = self._last.get(key)
        if last is not None and all(map(bytes.startswith, last[0], inputs)):
            for result, kept in zip(results, last[1], strict=True):
                result[:] = kept
            return
        given = list(map(bytes, inputs))
        compute()
        if last is None:
            self._bytes += ENTRY_BYTES + sum(map(len, inputs + results))
            if self._bytes > KEPT_BYTES:
                self._last.clear()
                self._bytes = 0
        self._last[key] = given, list(map(bytes, results))
