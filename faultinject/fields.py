"""Lists the fields that faults can have, with the values that each accepts and advice for error messages.

One row serves for a wrong type, a value out of range and a missing field alike, so that a field
is always explained in the same words.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from .vocabulary import Phase


class Field(NamedTuple):
    """Validates one field: ``fits`` tests a value of the right type, and ``write`` describes valid values."""

    write: str
    fits: Callable[[Any], bool] = lambda value: True


def _from_zero(value: Any) -> bool:
    return bool(0 <= value < math.inf)  # a NaN is not, and an integer may be too long for a float


def _above_zero(value: Any) -> bool:
    return bool(0 < value < math.inf)


def _share(value: Any) -> bool:
    return bool(0 < value <= 1)


def _all_from_zero(value: Any) -> bool:
    return all(number >= 0 for number in value)


_SECONDS = Field("seconds, more than 0, as 30", _above_zero)
_COUNT = Field("an integer, 1 or more", _above_zero)

FIELDS: dict[str, Field] = {
    "at": Field("seconds from the start of the job, 0 or more, as 12.5", _from_zero),
    "step": Field("a step number, an integer, 0 or more", _from_zero),
    "phase": Field("one of " + ", ".join(Phase)),
    "point": Field("the name of a fault point, as vote.yes"),
    "cause": Field('a text, as "network"'),
    "rank": Field("[replica, position], two integers, 0 or more, as [3, 17]", _all_from_zero),
    "host": Field("[replica, host], two integers, 0 or more, as [3, 2]", _all_from_zero),
    "rack": Field("[replica, rack], two integers, 0 or more, as [3, 1]", _all_from_zero),
    "building": Field("a building's number, an integer, 0 or more", _from_zero),
    "link": Field(
        "two ranks of one position, as [[3, 17], [4, 17]]", lambda ends: all(map(_all_from_zero, ends))
    ),
    "position": Field("a position in a replica, an integer, 0 or more", _from_zero),
    "replica": Field("a replica number, an integer, 0 or more", _from_zero),
    "gpus": Field("numbers of GPUs in the replica, 0 or more, as [16, 17]", _all_from_zero),
    "variant": Field("never_joins or joins_and_stalls"),
    "part": Field("compute or link"),
    "factor": Field(
        "how many times slower, a number more than 1, as 2.5", lambda factor: 1 < factor < math.inf
    ),
    "period": _SECONDS,
    "rate": Field("how fast clocks run, a number from 0.1 to 10, as 1.01", lambda rate: 0.1 <= rate <= 10.0),
    "jump": Field("seconds, more or less than 0, as -30", lambda jump: 0 < abs(jump) < math.inf),
    "share": Field("a share of the messages, above 0 and at most 1, as 0.01", _share),
    "probability": Field("a number above 0 and at most 1, as 0.1", _share),
    "damage": Field("torn, truncated or missing"),
    "folder": Field("same, moved, checkpoints_only, begin_with, unmounted or url"),
    "operation": Field("the number of a file operation, an integer, 0 or more", _from_zero),
    "order": Field("save, leave, go_back, stop or skip"),
    "symptom": Field("uncorrectable_ecc or hang"),
    "duration": _SECONDS,
    "delay": _SECONDS,
    "seconds": _SECONDS,
    "bits": Field("how many bits flip, an integer from 1 to 16", range(1, 17).__contains__),
    "count": _COUNT,
    "versions": _COUNT,
    "groups": Field('lists of replica numbers or "store", as [[0, 1], [2, "store"]]'),
    "sigterm": Field("true or false"),
    "one_way": Field("true or false"),
}
