"""Checkpoints from before plain values were packed: what is not a tensor is JSON there.

JSON has words for keys that are numbers, and lists for tuples. They become again what they were.
"""

from __future__ import annotations

import json
from collections import Counter
from typing import Any


def is_json(content: bytes) -> bool:
    """A list that was packed never begins like one in JSON."""
    return content.startswith(b"[")


def from_json(content: bytes) -> list[Any]:
    """The numbers of the groups of the optimizer, and state_dicts."""
    groups, states = json.loads(content, object_hook=_numbered)
    return [[{key: _in_tuples(value) for key, value in group.items()} for group in groups], *states]


def _in_tuples(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


def _numbered(found: dict[str, Any]) -> dict[Any, Any]:
    """Numbers are the keys of Counters alone: the milestones of MultiStepLR."""
    if not found or not all(key.isdecimal() for key in found):
        return found
    return Counter({int(key): value for key, value in found.items()})
