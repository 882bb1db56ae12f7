"""Defines the marker that says a rank has reached a fault injection point. It is a msgspec Struct, which the
compiled module ``fault_points`` cannot contain."""

from ftruntime.protocol import effects as f


class Reached(f.Effect, frozen=True, array_like=True, tag=True, gc=False):
    """A marker in a rank's list of effects, placed where the rank reaches the injection point ``name``."""

    name: str
