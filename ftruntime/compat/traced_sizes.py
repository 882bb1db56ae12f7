"""Gives a number for a size that ``torch.compile`` keeps symbolic."""

from typing import Final

from torch import SymInt
from torch.fx.experimental import symbolic_shapes

UNKNOWN_SIZE: Final = 8192  # Inductor's guess for one that depends on a tensor's values


def traced_size(size: SymInt | int) -> int:
    """Return the value that ``size`` had when its graph was traced, without adding a guard."""
    hint = getattr(symbolic_shapes, "optimization_hint", None)
    return int(hint(size) if hint else vars(symbolic_shapes)["size_hint"](size, UNKNOWN_SIZE))  # torch 2.11
