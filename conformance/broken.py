"""Exceptions of conformance tests: a violated guarantee, and a wrongly configured test class."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

WIDTH: Final = 300  # of one value in a message


class Broken(AssertionError):
    """A guarantee does not hold.

    promised, came:  the result that the guarantee requires, and the result that the back end gave
    history:         the shortest sequence of calls that shows the violation, one call per line
    guarantee:       the guarantee's number, if it is not the one in the name of the test
    """

    def __init__(
        self, promised: str, came: str, history: Sequence[str] = (), guarantee: int | None = None
    ) -> None:
        self.guarantee = guarantee
        self.promised, self.came, self.history = promised, came, tuple(history)
        lines = [f"promised: {promised}", f"came:     {came}"]
        if history:
            lines += ["history:", *(f"{number:4}. {line}" for number, line in enumerate(history, 1))]
        super().__init__("\n".join(lines))


class Misuse(Exception):
    """The test class does not provide what its suite requires. The message is one line."""


def hold(good: object, promised: str, came: str, history: Sequence[str] = ()) -> None:
    """Raise Broken, with the expected result ``promised`` and the actual one ``came``, unless ``good``."""
    if not good:
        raise Broken(promised, came, history)


def cut(value: object, width: int = WIDTH) -> str:
    """``value`` as one line, shortened to about ``width`` characters."""
    text = " ".join((value if isinstance(value, str) else repr(value)).split())
    return text if len(text) <= width else f"{text[: width - 20]}... ({len(text)} characters)"


def difference(one: Any, other: Any, at: str = "") -> str:
    """Describe where two values first differ, as in ``head.round: 3, not 4``. Return "" if they are equal."""
    if one == other:
        return ""
    if type(one) is type(other):
        pairs = _parts(one, other)
        if pairs is not None:
            return next((found for name, a, b in pairs if (found := difference(a, b, f"{at}{name}"))), "")
    return f"{at.lstrip('.') or 'value'}: {cut(one, 100)}, not {cut(other, 100)}"


def _parts(one: Any, other: Any) -> list[tuple[str, Any, Any]] | None:
    """Return (name, part of ``one``, part of ``other``) for each field, item or key of two values of one
    type. Return None if they have no parts or their structure differs."""
    if isinstance(one, msgspec.Struct):
        names = one.__struct_fields__
        return [(f".{name}", getattr(one, name), getattr(other, name)) for name in names]
    if isinstance(one, list | tuple) and len(one) == len(other):
        return [(f"[{at}]", a, b) for at, (a, b) in enumerate(zip(one, other, strict=True))]
    if isinstance(one, Mapping) and one.keys() == other.keys():
        return [(f"[{key!r}]", one[key], other[key]) for key in one]
    return None
