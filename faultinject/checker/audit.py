"""Keeps the parameter names that the ranks of an audited job log, for use in messages about violations."""

from typing import Any

from .entries import Entry

STATES_KEPT = 64  # for each position, the newest states whose parts are remembered
NAMED = 3  # differing parts that a finding lists


class Audit:
    """Looks up parameter names for messages about violations, in the ``audit`` and ``parts`` log entries. If
    the log has no such entries, the names are generic or empty."""

    def __init__(self) -> None:
        self._gradients: dict[int, list[Any]] = {}  # by position: (name, bucket, start, count)
        self._part_names: dict[int, list[str]] = {}
        self._first: dict[int, dict[str, list[int]]] = {}  # by position and lineage: the digests of the parts
        self._differing: dict[tuple[int, str], list[str]] = {}

    def on_audit(self, e: Entry) -> None:
        if e[6]:
            self._gradients[e[4]] = e[6]
            self._part_names[e[4]] = e[7]

    @property
    def model_positions(self) -> int:
        """How many positions have named the parameters of a model as their state."""
        return len(self._gradients)

    def on_parts(self, e: Entry) -> None:
        position, lineage, digests = e[4:]
        states = self._first.setdefault(position, {})
        first = states.setdefault(lineage, digests)
        if len(states) > STATES_KEPT:
            del states[next(iter(states))]
        names = zip(self._part_names.get(position, ()), first, digests, strict=False)
        self._differing = {(position, lineage): [name for name, one, other in names if one != other]}

    def element(self, position: int, bucket: int, index: int) -> str:
        """Name an element of a gradient bucket by its parameter and its index in this rank's shard."""
        for name, in_bucket, start, count in self._gradients.get(position, ()):
            if in_bucket == bucket and start <= index < start + count:
                return f"{name}[{index - start}]"
        return f"element {index} of bucket {bucket}"

    def differing_parts(self, position: int, lineage: str) -> str:
        """Return a clause for an error message that names the parts in which two states differ, or "" if
        unknown. The states are the first and the last one logged for ``lineage`` at ``position``."""
        names = self._differing.get((position, lineage), [])
        more = f" and {len(names) - NAMED} more" if len(names) > NAMED else ""
        return f"; they differ in {', '.join(names[:NAMED])}{more}" if names else ""
