"""Carries the settings of a process in its replica's record, so that any process can learn those of the job.

The head has only their digest, because every commit rewrites it. A description is a compressed JSON object.
Its key ``config`` holds the ``JobConfig``, and its key ``script`` may hold further settings as text. The
Trainer stores the whole of ``checkpoints.runs.Run`` there.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from .config import ADVISORY

ARGUMENTS: Final = {"checkpoint_every": "save_every", "ranks_per_replica": "ranks"}  # the names users know
# These follow from the number of replicas and ranks, and from the model.
FOLLOWING: Final = ("ftar.buckets", "ftar.chunk_bytes", "catch_up.ranges")
SHOWN: Final = 60  # characters of a value


def packed(settings: object) -> bytes:
    return zlib.compress(msgspec.json.encode(settings))


def unpacked(description: bytes) -> bytes:
    """Return the JSON text of ``description``."""
    return zlib.decompress(description)


def differences(own: bytes, of_job: bytes) -> str:
    """Name the settings that both descriptions have with other values. Returns "" if there are none."""
    theirs = dict(_settings(of_job))
    found = {
        name: f"{ARGUMENTS.get(name, name)} is {_shown(value)} here and {_shown(theirs[name])} in the job"
        for name, value in _settings(own)
        if theirs.get(name, value) != value and name not in (*ADVISORY, "initial_digest")
    }
    return ", ".join([text for name, text in found.items() if name not in FOLLOWING] or found.values())


def _settings(description: bytes) -> Iterator[tuple[str, Any]]:
    content = msgspec.json.decode(unpacked(description))
    for name, value in {**content["config"], **(content.get("script") or {})}.items():
        if isinstance(value, dict):
            yield from ((f"{name}.{key}", inner) for key, inner in value.items())
        else:
            yield name, value


def _shown(value: object) -> str:
    text = str(value)
    return text if len(text) <= SHOWN else f"{text[:SHOWN]}..."
