"""Serialises plain Python values so that they come back with their exact types (driver/README.md).

JSON turns numeric keys into strings and tuples into lists, and has no infinity. That breaks schedulers:
MultiStepLR looks each step up in a Counter, and finds nothing if its keys have become strings (!).
"""

from collections import Counter, OrderedDict
from typing import Any, Final

import msgspec

from ftruntime.protocol.errors import ConfigError

PLAIN: Final = (type(None), bool, int, float, str, bytes)
MARKED: Final[tuple[Any, ...]] = (tuple, dict, Counter, OrderedDict, int)  # each is known by its place here


def pack(value: Any, name: str) -> bytes:
    """Serialise ``value``. Raises ConfigError for an unsupported type, and locates it relative to
    ``name``."""
    return msgspec.msgpack.encode(_marked(value, name))


def unpack(content: bytes | memoryview) -> Any:
    """Return the value that ``pack`` serialised."""
    return _DECODER.decode(content)


def _marked(value: Any, name: str) -> Any:
    """Convert ``value`` for msgpack, tagging each part whose type msgpack would not preserve."""
    kind = type(value)
    if kind is int and value.bit_length() > 63:
        return _mark(int, str(value))
    if kind in PLAIN:
        return value
    if kind is list:
        return [_marked(part, f"{name}[{i}]") for i, part in enumerate(value)]
    if kind is tuple:
        return _mark(tuple, _marked(list(value), name))
    if kind in MARKED:
        return _mark(kind, [[_marked(key, name), _marked(v, f"{name}.{key}")] for key, v in value.items()])
    for number in (int, float):  # numpy's are these, too
        if isinstance(value, number):
            return number(value)
    raise ConfigError(
        f"{name} is a {kind.__name__}, which replicas that join cannot be given: make it a number, a word, "
        "or a list, tuple or dict of such"
    )


def _mark(kind: Any, content: Any) -> msgspec.msgpack.Ext:
    return msgspec.msgpack.Ext(MARKED.index(kind), msgspec.msgpack.encode(content))


def _made(code: int, content: memoryview) -> Any:
    """Rebuild a value that ``_marked`` has tagged."""
    kind = MARKED[code]
    parts = unpack(content)
    return kind(parts) if kind in (int, tuple) else kind(dict(parts))


_DECODER: Final = msgspec.msgpack.Decoder(ext_hook=_made)
