"""The marker of a fault point. It is a Struct, so it cannot be in the compiled ``fault_points``."""

from __future__ import annotations

from ftruntime.protocol import effects as f


class Reached(f.Effect, frozen=True, array_like=True, tag=True, gc=False):
    """Marks the place among a rank's effects at which it reaches the fault point ``name``."""

    name: str
