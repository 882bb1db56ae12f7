"""Adds a fault to a real job's event log for each process that was killed from outside without a note in
faults.jsonl."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from conformance.checker import Entry

EXTERNAL_SIGNALS = ("SIGKILL", "SIGTERM", "SIGINT", "SIGHUP")
NO_ANSWER = re.compile(r"\bnode \S+ does not answer")
WRITTEN_BY_A_LIFE = (
    "register start shrunk grows initial computed reused applied dropped installed shard".split()
)


def with_kills(entries: list[Entry]) -> list[Entry]:
    """Return ``entries`` sorted by time, with a crash fault added for each life that was killed.

    Either the launcher saw the signal, or it was killed too: then a life falls silent, and a later one
    registers. Other deaths stay unexplained, and the checker holds them against the runtime.
    """
    _delay_presumed_exits(entries)
    return sorted([*_kills(entries), *entries], key=lambda entry: float(entry[1]))


def is_presumed(entry: Entry) -> bool:
    """Return whether the launcher logged this exit for a node that it could not reach, whose ranks may still
    run."""
    return entry[0] == "exit" and NO_ANSWER.search(entry[4]) is not None


def _delay_presumed_exits(entries: list[Entry]) -> None:
    exits: dict[tuple[int, int], Entry] = {}
    for entry in entries:
        if is_presumed(entry):
            exits[entry[2], entry[3]] = entry
        elif (
            exits and (entry[0] in WRITTEN_BY_A_LIFE or entry[0] == "over") and (entry[2], entry[3]) in exits
        ):
            exits[entry[2], entry[3]][1] = math.nextafter(entry[1], math.inf)


def _kills(entries: list[Entry]) -> Iterator[Entry]:
    exited = {(entry[2], entry[3]) for entry in entries if entry[0] == "exit"}
    last = {(entry[2], entry[3]): entry[1] for entry in entries if entry[0] in WRITTEN_BY_A_LIFE}
    newest: dict[int, tuple[int, int]] = {}
    for kind, time, *fields in entries:
        if kind == "crash" and str(fields[3]).endswith(EXTERNAL_SIGNALS):
            yield ["fault", time, {"kind": "crash", "replica": fields[0]}]
        elif kind == "register":
            life = newest.get(fields[0])
            newest[fields[0]] = (fields[0], fields[1])
            if life is not None and life not in exited and last[life] < time:
                yield ["fault", last[life], {"kind": "crash", "replica": life[0]}]
                yield ["exit", time, *life, "killed with its launcher", True]
