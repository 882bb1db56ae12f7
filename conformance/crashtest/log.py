"""Reads the log that the probes of a run have written."""

import contextlib
from collections import Counter, defaultdict
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from faultinject import AnyFault
from faultinject.vocabulary import JobFault

from .records import LOG, Batch, Record, Update, WarmedUp

TestFault: TypeAlias = AnyFault | JobFault
DECODERS: Final = {kind.__name__.encode(): msgspec.json.Decoder(kind) for kind in Record.__subclasses__()}


def read_records(folder: Path) -> list[Record]:
    """Read the log of the run in ``folder``.

    Records that a kill has cut short are left out, because they cannot be decoded. So are warm-up steps,
    because the script undoes them before it begins to train.
    """
    records: list[Record] = []
    for line in (folder / LOG).read_bytes().splitlines():
        kind, _, content = line.partition(b" ")
        with contextlib.suppress(KeyError, msgspec.DecodeError):
            records.append(DECODERS[kind].decode(content))
            if isinstance(records[-1], WarmedUp):
                records = _without_steps(records, records[-1].pid)
    _tell_restarts_apart(records)
    return records


def _without_steps(records: list[Record], pid: int) -> list[Record]:
    """Drop the updates of process ``pid`` and their batches, because they were only a warm-up.

    Keep the batches after its last update, because they belong to the first real step.
    """
    updates = [place for place, each in enumerate(records) if isinstance(each, Update) and each.pid == pid]
    end = max(updates, default=-1) + 1
    kept = [each for each in records[:end] if each.pid != pid or not isinstance(each, Update | Batch)]
    return kept + records[end:]


def _tell_restarts_apart(records: list[Record]) -> None:
    """Change the ``start`` id in the records of processes that the job itself restarted, for example from a
    shell loop, so that each restart has its own id."""
    restarts: Counter[str] = Counter()
    pids: dict[str, dict[int, int]] = defaultdict(dict)  # of the latest start, by position
    for record in records:
        start = record.start
        if isinstance(record, Update) and not record.shares:
            if pids[start].setdefault(record.position, record.pid) != record.pid:
                restarts[start] += 1
                pids[start] = {record.position: record.pid}
        record.start += "+" * restarts[start]
