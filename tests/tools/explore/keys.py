"""Computes canonical keys of protocol objects. Two objects with equal keys behave alike from then on.

A key is the msgpack encoding of all of an object's slots. A protocol object's behaviour depends on nothing
else, and a new slot is included automatically. ``simplify`` has already removed obsolete state. These
items are omitted, because they can affect only diagnostics:

* ``_config``, which is the same for all objects, and ``geometry``, which follows from the object's task
* ``stale``, a count of messages that had no effect
* the reason in an ``ErrorReport``, which is only printed
* the order of sets and of the table of records, since the protocol sorts them or takes their minimum
"""

import enum
from collections.abc import Iterable
from typing import Any

import msgspec

from ftruntime.protocol.errors import ErrorReport
from ftruntime.protocol.messages import Vote

ATOMS = frozenset({int, str, bool, float, bytes, type(None)})
LEFT_OUT = frozenset({"_config", "geometry", "stale"})
UNORDERED = frozenset({"_records"})

_slots: dict[type, tuple[str, ...]] = {}
_encode = msgspec.msgpack.Encoder().encode


def key(thing: object) -> bytes:
    """Return the bytes that canonically encode a protocol object, a message, or a tuple of them."""
    return _encode(plain(thing))


def plain(x: Any) -> Any:
    """Convert ``x`` to data that msgpack can encode. An object becomes its class name and its slots."""
    kind = type(x)
    if kind in ATOMS:
        return x
    if kind is tuple or kind is list:
        return [plain(v) for v in x]
    if kind is dict:
        return [(plain(k), plain(v)) for k, v in x.items()]
    if isinstance(x, set | frozenset):
        return sorted((plain(v) for v in x), key=_encode)
    if isinstance(x, msgspec.Struct):
        return _struct(x)
    if isinstance(x, enum.Enum):
        return x.value
    if isinstance(x, tuple):
        return [type(x).__name__, *map(plain, x)]
    return _object(x, kind)


def _struct(x: msgspec.Struct) -> Any:
    if type(x) is ErrorReport:
        return ["ErrorReport", x.error_class, x.accused]
    if type(x) is Vote:
        return ["Vote", x.round, x.yes, x.scalars, plain(x.report)]
    return [type(x).__name__, x]


def _object(x: Any, kind: type) -> Any:
    names = _slots.get(kind)
    if names is None:
        names = _slots[kind] = tuple(_names(x))
    found: list[Any] = [kind.__name__]
    for name in names:
        value = getattr(x, name)
        if name in UNORDERED:
            found.append(sorted(((plain(k), plain(v)) for k, v in value.items()), key=_encode))
        else:
            found.append(plain(value))
    return found


def _names(x: Any) -> Iterable[str]:
    slots = {name for base in type(x).__mro__ for name in getattr(base, "__slots__", ())}
    return sorted((slots or vars(x).keys()) - LEFT_OUT)
