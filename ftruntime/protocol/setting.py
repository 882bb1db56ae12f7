"""Declares who must agree on a field of ``JobConfig``, and when it may change.

A field is declared as in ``Annotated[int, Setting(Scope.SHARED)]``. One without a declaration has the scope
STATE, and the fields of a nested table have the table's declaration unless they have their own.

scope   while the job runs, a replica with another value  when the whole job starts again
------  ------------------------------------------------  -------------------------------
OWN     keeps it                                          the run continues
SHARED  takes the job's value, or else exits              the run continues
UPDATE  exits                                             the run continues
STATE   exits                                             a new run begins

A *run* is a stretch of a job in which no STATE setting changes. A new run starts from the last checkpoint.
"""

import enum
from collections.abc import Iterator
from typing import NamedTuple, get_type_hints

import msgspec

from .sizes import MOST_INTEGER


class Scope(enum.IntEnum):
    OWN = 1
    SHARED = 2
    UPDATE = 3  # only for a script's settings, such as ``max_norm``
    STATE = 4


class Setting(NamedTuple):
    """Holds the declaration of one setting.

    argument:  the name under which users know it, if that is not the field's
    least:     its lowest valid value, if it is a count
    most:      its highest valid value, if it is an integer
    derived:   the Trainer computes it from the data and the state, so it is no change that a user has made
    follows:   it follows from the model and the job's size, so messages name it only if nothing else differs
    unhashed:  it is not OWN, but released digests lack it. Leaders compare it in their records instead
    """

    scope: Scope = Scope.STATE
    argument: str = ""
    least: int | None = None
    most: int = MOST_INTEGER
    derived: bool = False
    follows: bool = False
    unhashed: bool = False


def declared(table: type, prefix: str = "", default: Setting | None = None) -> Iterator[tuple[str, Setting]]:
    """Yield the path, such as "timeouts.round", and the declaration of each setting in ``table``."""
    plain = get_type_hints(table)
    for name, hint in get_type_hints(table, include_extras=True).items():
        (setting,) = getattr(hint, "__metadata__", [default or Setting()])
        if isinstance(plain[name], type(msgspec.Struct)):
            yield from declared(plain[name], f"{prefix}{name}.", setting)
        else:
            yield prefix + name, setting
