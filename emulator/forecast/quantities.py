"""Amounts as people write them in a job file: "18 min", "405B", "80 GB", "94%".

The name of a key ends in its unit, so a bare number is in that unit, and a number with a unit is converted.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

from ftruntime.protocol.errors import ConfigError

TIME = {
    "ms": 1e-3, "s": 1.0, "sec": 1.0, "second": 1.0, "min": 60.0, "minute": 60.0, "m": 60.0, "h": 3600.0,
    "hr": 3600.0, "hour": 3600.0, "d": 86_400.0, "day": 86_400.0, "week": 604_800.0,
}  # fmt: skip
# Makers of memory mean powers of 1024 by GB, too.
MEMORY = {"mb": 2.0**-10, "mib": 2.0**-10, "gb": 1.0, "gib": 1.0, "g": 1.0, "tb": 1024.0, "tib": 1024.0}
CHUNK = {"kb": 2.0**-10, "kib": 2.0**-10, "mb": 1.0, "mib": 1.0, "gb": 1024.0, "gib": 1024.0}
# Letter case tells bits from bytes.
BITS = {
    "Mbps": 1e-3, "Mbit/s": 1e-3, "Mb/s": 1e-3, "Gbps": 1.0, "Gbit/s": 1.0, "Gb/s": 1.0, "Tbps": 1e3,
    "Tbit/s": 1e3, "Tb/s": 1e3, "MB/s": 8e-3, "GB/s": 8.0, "TB/s": 8e3, "GBps": 8.0, "gbps": 1.0,
    "gbit": 1.0, "gbit/s": 1.0,
}  # fmt: skip
BYTES = {unit: factor / 8 for unit, factor in BITS.items()}
COUNT = {
    "k": 1e3, "thousand": 1e3, "m": 1e6, "million": 1e6, "b": 1e9, "bn": 1e9, "billion": 1e9, "t": 1e12,
    "tn": 1e12, "trillion": 1e12,
}  # fmt: skip


class Kind(NamedTuple):
    """Describes a kind of quantity, such as time. ``units`` maps each unit's name to its size, and ``bare``
    is the size of the unit that is assumed when none is written."""

    name: str
    units: dict[str, float]
    bare: float
    example: str


_BY_ENDING = {
    "_seconds": Kind("a time", TIME, 1.0, "20 s"),
    "_minutes": Kind("a time", TIME, 60.0, "18 min"),
    "_hours": Kind("a time", TIME, 3600.0, "12 h"),
    "_days": Kind("a time", TIME, 86_400.0, "30 days"),
    "_gib": Kind("a size", MEMORY, 1.0, "80 GB"),
    "_mib": Kind("a size", CHUNK, 1.0, "8 MB"),
    "_gbps": Kind("a rate", BITS, 1.0, "400 Gbps"),
    "_gbytes": Kind("a rate", BYTES, 1.0, "2 TB/s"),
}
_COUNT = Kind("a number", COUNT, 1.0, "405B")
SHARES = (
    "effective_training_time",
    "memory_share",
    "bursts",
    "offender_share",
    "extra_power",
    "attention_share",
)
_SHARE = Kind("a share", {"%": 1.0}, 100.0, "94%")
_AMOUNT = re.compile(r"([+-]?[\d.,_' ]*\d\.?(?:[eE][+-]?\d+)?)\s*([A-Za-z/%µ]*)\.?")


def kind_of(key: str) -> Kind:
    """Return the kind of quantity that a key holds, judging by its name."""
    if key in SHARES:
        return _SHARE
    return next((kind for ending, kind in _BY_ENDING.items() if f"{ending}_" in f"_{key}_"), _COUNT)


def full_name(key: str, keys: Iterable[str]) -> str:
    """Return the name in ``keys`` that consists of ``key`` and a unit suffix, or "" if there is none. For
    example, "mtbf" gives "mtbf_minutes"."""
    return next((name for name in keys for ending in _BY_ENDING if name == key + ending), "")


def amount(key: str, text: str) -> float | int | None:
    """Return the amount in ``text``, converted to the unit of ``key``, or None if it is no amount.

    Raises ConfigError, whose message has the remedy, for a unit that does not fit the key.
    """
    match = _AMOUNT.fullmatch(text.strip())
    if not match:
        return None
    number, unit, kind = match[1], match[2], kind_of(key)
    if re.fullmatch(r"[+-]?\d{1,3}([,_' ]\d{3})+(\.\d+)?", number):
        number = re.sub("[,_' ]", "", number)  # between thousands
    try:
        value = float(number)
    except ValueError:
        return None
    if unit:
        units = kind.units
        known = units.get(unit, units.get(unit.lower(), units.get(unit.lower().rstrip("s"))))
        if known is None:
            raise ConfigError(f"{unit} is no unit of {kind.name}; write it as {kind.example}")
        value = value * known / kind.bare
    return int(value) if value.is_integer() else value
