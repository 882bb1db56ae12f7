"""Defines the error for invalid input to this package, and helpers for its messages."""

import difflib
import math
from collections.abc import Iterable
from typing import Any

import msgspec

SHOWN_CHARACTERS = 60


class ScheduleError(ValueError):
    """Raised for an invalid schedule of faults, or for invalid arguments from which to draw one.

    The message is one line: the place (``faults[3].rank``), the value there, and the remedy.
    """


def choose(wrong: str, names: Iterable[str]) -> str:
    """Return the advice for a ``wrong`` name: the closest of ``names``, or else a list of them all."""
    close = difflib.get_close_matches(wrong, list(names), n=1)
    return f"did you mean {close[0]}?" if close else f"choose one of {', '.join(names)}"


def shown(value: Any) -> str:
    """Format ``value`` for an error message, as one line of JSON that is cut off if it is long."""
    if isinstance(value, float) and not math.isfinite(value):
        return repr(value)  # JSON has no such number
    text = msgspec.json.format(msgspec.json.encode(value, enc_hook=repr), indent=0).decode()
    text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text[: SHOWN_CHARACTERS + 1])
    return text if len(text) <= SHOWN_CHARACTERS else text[: SHOWN_CHARACTERS - 3] + "..."
