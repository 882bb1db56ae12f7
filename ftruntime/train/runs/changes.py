"""Compares a starting process's settings with the job's, and classifies each difference by its scope."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from ftruntime.protocol.config import SETTINGS, JobConfig, setting_of
from ftruntime.protocol.description import LAYOUT
from ftruntime.protocol.setting import Scope

from ._object_names import objects_in
from .script_settings import FACTOR, RATE_AT, shown

# The fields of ``JobConfig`` that a process takes from a running job.
SHARED_SETTINGS: Final = {
    path.partition(".")[0] for path, one in SETTINGS.items() if one.scope is Scope.SHARED
}


class Change(NamedTuple):
    """A setting that is ``old`` in the run and ``new`` in this process."""

    name: str
    old: str
    new: str
    kind: Scope

    def __str__(self) -> str:
        return f"{setting_of(self.name).argument or self.name} from {self.old} to {self.new}"


def config_changes(old: JobConfig, new: JobConfig, derived: bool = False) -> list[Change]:
    """Return the settings in which two configurations differ; only with ``derived`` also derived ones."""
    before = dict(_flattened(old))
    return [
        Change(name, shown(before[name]), shown(value), SETTINGS[name].scope)
        for name, value in _flattened(new)
        if before[name] not in (value, None) and (derived or not SETTINGS[name].derived)
    ]


def script_changes(old: Mapping[str, str], new: Mapping[str, str]) -> list[Change]:
    """Return the differences between two ``ScriptSettings.values``.

    A name that only one of them has is no change: another version of torch may add options. But an
    object that comes, goes or moves changes the state. A new name in an old one's place does not.
    """
    then, now = objects_in(old), objects_in(new)
    if old and [name * (name in now) for name in then] != [name * (name in then) for name in now]:
        old, new = ({**one, "the objects": f"[{', '.join(objects_in(one))}]"} for one in (old, new))
    return [
        Change(name, old[name], text, _script_kind(name))
        for name, text in new.items()
        if old.get(name, text) != text
    ]


def listed(changes: Collection[Change]) -> str:
    """Return ``changes`` as text for a message, leaving out changes that are consequences of others."""
    rates = [change for change in changes if change.name.startswith(RATE_AT)]
    follow = [change.name for change in changes if setting_of(change.name).follows]
    follow += [LAYOUT for change in changes if change.name == "ranks_per_replica"]
    causes = [c for c in changes if c.name not in follow and "._" not in c.name and c not in rates[1:]]
    return ", ".join(map(str, causes or changes))


def _script_kind(name: str) -> Scope:
    """Classify a changed setting: UPDATE if it affects only future updates (``max_norm``, the function
    ``lr``), and otherwise STATE. A scheduler counts as STATE, because its next rate is part of the saved
    state."""
    return (
        Scope.UPDATE if name.startswith(("max_norm", RATE_AT)) and not name.endswith(FACTOR) else Scope.STATE
    )


def _flattened(table: msgspec.Struct, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in msgspec.structs.asdict(table).items():
        if isinstance(value, msgspec.Struct):
            yield from _flattened(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
