"""Reads the non-tensor state of the first release's checkpoints, which stored it as JSON.

JSON has turned numeric keys into strings and tuples into lists; this module turns them back.
"""

import json
from collections import Counter
from typing import Any


def is_json(content: bytes) -> bool:
    """Return whether ``content`` is JSON. A list in msgpack never begins with a bracket."""
    return content.startswith(b"[")


def from_json(content: bytes) -> list[Any]:
    """Decode ``content`` into the parameter groups' hyperparameters, then each object's state_dict."""
    groups, states = json.loads(content, object_hook=_numbered)
    for group in groups:
        group.update({key: tuple(value) for key, value in group.items() if isinstance(value, list)})
    return [groups, *states]


def _numbered(found: dict[str, Any]) -> dict[Any, Any]:
    """Turn a dict whose keys are all digits into a Counter. Only MultiStepLR's milestones had such keys."""
    if not found or not all(key.isdecimal() for key in found):
        return found
    return Counter({int(key): value for key, value in found.items()})
