"""Decides which ranks and hosts are *charged* with (blamed for) a failed life. It does no I/O.

The rank that exits first has often only waited for another, so the order of exits is the weakest evidence:

    evidence, the strongest first                 charged                        its host
    --------------------------------------------  -----------------------------  ------------------------
    a rank reports that its GPU is broken         all that do                    is excluded, if only one
    a hang whose culprit has recorded an error    that rank                      goes behind the spares
    a record of a hang                            its culprits, who may be none  becomes the last choice
    the replica computes other bits than the job  the culprits, or all ranks     becomes the last choice
    the replica has not joined, and ranks wait    those for whom they wait       becomes the last choice
    a rank crashed, or recorded its own error     the first of them              goes behind the spares
    all ranks left to be restarted                nobody
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from typing import Literal, NamedTuple

import msgspec

from ftruntime._failure_causes import Limit
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.failure_record import BROKEN_GPU, COMPUTES_DIFFERENTLY, DAMAGED_CHECKPOINT, HANG, FailureRecord
from ftruntime.gpu_health import HARDWARE_TEXT
from ftruntime.observe.holdup import Activity, Holdup, Survey, groups_of_suspects, holdup, merge, survey_of
from ftruntime.protocol.ids import Position

from .life_end import LifeEnd
from .supervisor import ProcessState, Verdict

Cause = Literal["hardware", "hang", "wrong bits", "crash"]


class RankEnd(NamedTuple):
    """Holds the evidence about a rank that has exited on ``host``: its last printed error, its failure
    record, and what it was last doing if its start was slow (``observe/start_watch.py``)."""

    error: str = ""
    record: FailureRecord | None = None
    start: Activity | None = None
    host: str = ""


class Charge(NamedTuple):
    """Names the ranks (``positions``) blamed for a replica's failure. ``reason`` describes the failure, and
    is "" if the exit of the first failed rank already explains it."""

    positions: tuple[Position, ...] = ()
    cause: Cause = "crash"
    reason: str = ""
    limit: Limit | None = None


def charge(ends: Mapping[Position, RankEnd], failed: Mapping[Position, int], stepped: bool = False) -> Charge:
    """Decide which ranks caused the failure of a life, and how, once they are all gone.

    ``failed`` has the exit statuses of the ranks that failed by themselves, and not of those that the
    launcher killed afterwards. ``stepped`` says that a script without a Trainer was past its start.
    """
    by_driver = {
        p: end.record.message for p, end in ends.items() if end.record and end.record.kind == BROKEN_GPU
    }
    # Text is weaker evidence, because a healthy rank may quote the error of another.
    broken = by_driver or {
        position: error
        for position, end in ends.items()
        for error in (end.error, end.record.message if end.record else "")
        if HARDWARE_TEXT.search(error)
    }
    if broken:
        position, error = next(iter(broken.items()))
        is_explained = position in failed and HARDWARE_TEXT.search(ends[position].error)
        return Charge(tuple(broken), "hardware", "" if is_explained else f"rank {position}: {error}")
    records = [end.record for end in ends.values() if end.record is not None]
    if hangs := [record for record in records if record.kind == HANG]:
        record = max(hangs, key=lambda record: bool(record.culprits))
        culprits = tuple(p for p in record.culprits if p in ends)
        for position in culprits:  # a rank that has raised an error is silent until it has exited
            if (own := ends[position].record) is not None and own.kind not in (HANG, COMPUTES_DIFFERENTLY):
                return Charge((position,), "crash", f"rank {position}: {own.message}")
        limit = next((one.limit for one in hangs if one.limit), None)
        return Charge(culprits, "hang", record.message, limit)
    for record in records:
        if record.kind == DAMAGED_CHECKPOINT:
            return Charge(())
        if record.kind == COMPUTES_DIFFERENTLY:
            return Charge(tuple(p for p in record.culprits or ends if p in ends), "wrong bits")
    if (found := _holdup_of_start(ends, failed)) is not None:
        return Charge(found.culprits, "hang", f"{'it' if stepped else 'its start'} {found.line}")
    # A rank that was killed comes first: those that exit with an error may only have lost their peer.
    crashed = sorted((p for p, status in failed.items() if status != AGAIN), key=lambda p: failed[p] > 0)
    erred = [position for position in failed if ends[position].record is not None]
    return Charge(tuple((crashed or erred)[:1]))


def _holdup_of_start(ends: Mapping[Position, RankEnd], failed: Mapping[Position, int]) -> Holdup | None:
    """Find the ranks that made a replica hang during start-up, or return None. It applies the analysis for a
    hung training step to the activity that each rank wrote to a file while starting."""
    notes = {p: msgspec.structs.replace(end.start, position=p) for p, end in ends.items() if end.start}
    waiting = {position for position, note in notes.items() if note.waits}
    # A rank whose wait times out exits with an error, or NCCL aborts it. Any other failure is its own.
    timed_out = all(
        p in waiting and (status > 0 or status == -signal.SIGABRT) for p, status in failed.items()
    )
    if not notes or not timed_out:
        return None
    surveys = [survey_of(note, late=True) for note in notes.values()]
    if waiting:  # otherwise a rank without a note has held nobody up
        doing = "it is silent (frozen, not started, or holding the interpreter's lock)"
        surveys += [Survey(silent=(Activity(p, ends[p].host, doing),)) for p in ends.keys() - notes.keys()]
    found = holdup(merge(surveys, groups_of_suspects(merge(surveys))), len(notes))
    return found if found and (found.culprits or not failed) else None


def explained(verdict: Verdict, found: Charge, has_joined: bool, was_ended_as_hung: bool) -> str:
    """Return the reason of ``verdict``, made more precise by the charge that was ``found`` after it."""
    if found.cause == "hang" and found.reason and verdict.state is ProcessState.AWAY and not has_joined:
        return f"{verdict.reason}; {found.reason}"
    if not found.reason or verdict.state is not ProcessState.RESTING:
        return verdict.reason  # the reason for giving a replica up says more
    return f"{found.reason}; {verdict.reason}" if was_ended_as_hung and not has_joined else found.reason


def with_remedy(end: LifeEnd) -> str:
    """Describe an end that has left no error, and say where to look for its cause."""
    if not end.was_killed:
        return end.reason
    if end.lost_host:  # the ranks of a silent node only count as killed
        return f"{end.reason}; check that host and its network"
    return f"{end.reason}; if nobody has killed it, look for the OOM killer in its host's kernel log"


def describe_exit(status: int) -> str:
    """Describe the exit status of a process in words."""
    if status < 0:
        names = {known.value: known.name for known in signal.Signals}  # most real-time signals have none
        return f"was ended by {names.get(-status, f'signal {-status}')}"
    words = {AGAIN: "exited and asked to be restarted", FOR_GOOD: "exited and asked not to be restarted"}
    return words.get(status, f"exited with {status}")
