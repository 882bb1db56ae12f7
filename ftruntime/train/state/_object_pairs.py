"""Pairs the script's objects with their stored values, which have an order but no names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from ftruntime.protocol.description import some
from ftruntime.protocol.errors import ConfigError

from .objects import StateObject
from .plain_values import unpack

SCALER_KEY: Final = "_growth_tracker"  # only the state of a GradScaler has it
SAME_OBJECTS: Final = (
    "give the Trainer the same scheduler, state and kind of data; only scaler= may come or go"
)


class OtherObjects(ConfigError):
    """Raised when a stored state has more or fewer objects than the script."""


def paired(objects: Sequence[StateObject], states: Sequence[Any]) -> list[tuple[StateObject, Any]]:
    """Return each object with the one of ``states`` that it must load. A GradScaler may have none, or be
    gone, since it finds its scale by itself. Raises OtherObjects."""
    own = {one: unpack(one.values) for one in objects}
    if len(own) == len(states) and all(map(_may_load, own.values(), states)):
        return list(zip(objects, states, strict=True))
    # The Hugging Face adapter moves its scheduler among the named objects if it has a scaler.
    rest = sorted((one for one in objects if not _is_scaler(own[one])), key=lambda one: _has_steps(own[one]))
    stored = sorted((values for values in states if not _is_scaler(values)), key=_has_steps)
    if len(rest) != len(stored):
        theirs = ", ".join(
            f"{{{some(list(map(str, one)))}}}" if isinstance(one, dict) else "?" for one in stored
        )
        raise OtherObjects(
            f"the checkpoint has objects with the keys [{theirs}], and the script has "
            f"[{', '.join(one.name for one in rest)}]: {SAME_OBJECTS}"
        )
    # From the end, because the Trainer's own scaler comes before any in state=.
    scalers = (one for one in reversed(objects) if _is_scaler(own[one]))
    return [
        *zip(rest, stored, strict=True),
        *zip(scalers, filter(_is_scaler, reversed(states)), strict=False),
    ]


def _may_load(own: Any, stored: Any) -> bool:
    """An object without values, such as a disabled GradScaler in state=, may have been a scaler."""
    return _is_scaler(own) == _is_scaler(stored) or own == {}


def _is_scaler(values: Any) -> bool:
    return isinstance(values, dict) and SCALER_KEY in values


def _has_steps(values: Any) -> bool:
    return isinstance(values, dict) and "last_epoch" in values
