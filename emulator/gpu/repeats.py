"""Remembers what the CPU has computed from placeholders.

A skipped operator leaves the same placeholders in every layer. So the small operators that follow it, such as
a router's softmax or the root in a norm, get the same bytes again and again.
"""

from collections.abc import Hashable
from ctypes import memmove, string_at
from typing import Final

from torch import Tensor

from .layouts import Layout
from .streams import Action

CALL_BYTES: Final = 1 << 20  # of all tensors of a call; copies of more take as long as most kernels
KEPT_BYTES: Final = 16 << 20
ENTRY_BYTES: Final = 2048  # of the key and the objects


def can_keep(layouts: list[Layout]) -> bool:
    """Return whether a call's tensors are small, and are described by their ``layouts`` and bytes. A complex
    one may be conjugated, and one of the host is passed as a copy with other strides."""
    if any(each.dtype.is_complex or (each.shape and not each.is_cuda) for each in layouts):
        return False
    return sum(each.span_bytes for each in layouts) <= CALL_BYTES


class Repeats:
    """Holds the inputs and the results of the last call with each key."""

    def __init__(self) -> None:
        self._last: dict[Hashable, tuple[list[bytes], list[bytes]]] = {}
        self._bytes = 0

    def run(
        self, key: Hashable, compute: Action, views: list[Tensor], layouts: list[Layout], given: int
    ) -> None:
        """Have the same effect as ``compute``, which writes the other ``views`` from the first ``given``.
        ``key`` must hold all else that its results depend on."""
        pairs = zip(views, layouts, strict=True)
        spans = [(view.data_ptr(), layout.span_bytes if layout.nbytes else 0) for view, layout in pairs]
        inputs = [string_at(*span) for span in spans[:given]]
        if (last := self._last.get(key)) is not None and last[0] == inputs:
            for (address, size), result in zip(spans[given:], last[1], strict=True):
                memmove(address, result, size)
            return
        compute()
        if last is None:
            self._bytes += ENTRY_BYTES + sum(size for _, size in spans)
            if self._bytes > KEPT_BYTES:
                self._last.clear()
                self._bytes = 0
        self._last[key] = inputs, [string_at(*span) for span in spans[given:]]
