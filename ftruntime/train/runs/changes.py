"""Compares a starting process's settings with the job's, and classifies each difference by its effect.

A *run* is a stretch of a job in which no STATE setting changes. A new run starts from the last checkpoint.

kind     examples                                while the job runs           when it starts again
-------  --------------------------------------  ---------------------------  ----------------------
OWN      stragglers, served_rounds               the process keeps its value  the run continues
SHARED   timeouts, save_every, compare_every     it takes the job's value     the run continues
UPDATE   max_norm, the function ``lr``           it is refused                the run continues
STATE    replicas, layout, the optimizer's rate  it is refused                a new run begins
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from ftruntime.protocol.config import ADVISORY, JobConfig
from ftruntime.protocol.description import ARGUMENTS, FOLLOWING, LAYOUT

from .script_settings import FACTOR, RATE_AT, shown

SHARED_SETTINGS: Final = ("timeouts", "checkpoint_every", "checkpoints_kept", "compare_every")
# The data and the state decide these, after the comparison.
DERIVED: Final = (
    "initial_digest",
    "origin",
    "streams",
    "stream_ends",
    "microbatch",
    "replaces",
    "random_key",
)


class Kind(enum.IntEnum):
    OWN = 1
    SHARED = 2
    UPDATE = 3
    STATE = 4


class Change(NamedTuple):
    """A setting that is ``old`` in the run and ``new`` in this process."""

    name: str
    old: str
    new: str
    kind: Kind

    def __str__(self) -> str:
        return f"{ARGUMENTS.get(self.name, self.name)} from {self.old} to {self.new}"


def config_changes(old: JobConfig, new: JobConfig, ignored: Collection[str] = DERIVED) -> list[Change]:
    """Return the settings in which two configurations differ."""
    before = dict(_flattened(old))
    return [
        Change(name, shown(before[name]), shown(value), _config_kind(name))
        for name, value in _flattened(new)
        if before[name] not in (value, None) and name.partition(".")[0] not in ignored
    ]


def script_changes(old: Mapping[str, str], new: Mapping[str, str]) -> list[Change]:
    """Return the differences between two ``ScriptSettings.values``.

    A name that only one of them has is no change: another version of torch may add options.
    """
    return [
        Change(name, old[name], text, _script_kind(name))
        for name, text in new.items()
        if old.get(name, text) != text
    ]


def listed(changes: Collection[Change]) -> str:
    """Return ``changes`` as text for a message, leaving out changes that are consequences of others."""
    rates = [change for change in changes if change.name.startswith(RATE_AT)]
    follow = [*FOLLOWING, *(LAYOUT for change in changes if change.name == "ranks_per_replica")]
    causes = [c for c in changes if c.name not in follow and "._" not in c.name and c not in rates[1:]]
    return ", ".join(map(str, causes or changes))


def _script_kind(name: str) -> Kind:
    """Classify a changed setting: UPDATE if it affects only future updates (``max_norm``, the function
    ``lr``), and otherwise STATE. A scheduler counts as STATE, because its next rate is part of the saved
    state."""
    return Kind.UPDATE if name.startswith(("max_norm", RATE_AT)) and not name.endswith(FACTOR) else Kind.STATE


def _config_kind(name: str) -> Kind:
    if name.partition(".")[0] in SHARED_SETTINGS:
        return Kind.SHARED
    return Kind.OWN if name in ADVISORY else Kind.STATE


def _flattened(table: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in msgspec.structs.asdict(table).items():
        if isinstance(value, msgspec.Struct):
            yield from _flattened(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
