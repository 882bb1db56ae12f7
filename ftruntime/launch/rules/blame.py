"""Decides which ranks and hosts are blamed for a failed life. It does no I/O.

The rank that exits first has often only waited for another, so the order of exits is the weakest evidence:

    evidence, the strongest first                 blamed                         its host
    --------------------------------------------  -----------------------------  ------------------------
    a rank reports that its GPU is broken         all that do                    is excluded, if only one
    a hang whose culprit has recorded an error    that rank                      goes behind the spares
    a record of a hang                            its culprits, who may be none  becomes the last choice
    the replica computes other bits than the job  the culprits, or all ranks     becomes the last choice
    the replica has not joined, and ranks wait    those for whom they wait       becomes the last choice
    a rank crashed, or recorded its own error     the first of them              goes behind the spares
    all ranks left to be restarted                nobody
"""

import signal
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from ftruntime.driver.process import AGAIN
from ftruntime.health.failure_record import BROKEN_GPU, COMPUTES_DIFFERENTLY, DAMAGED_CHECKPOINT, HANG
from ftruntime.health.gpu_health import HARDWARE_TEXT
from ftruntime.launch.hosts import RankExit, RankReport
from ftruntime.observe.holdup import Activity, Holdup, Survey, groups_of_suspects, holdup, merge, survey_of
from ftruntime.protocol.ids import Position

from .failure import Failure, Fault


def blame(
    failure: Failure,
    ranks: Mapping[Position, RankReport],
    ends: Mapping[Position, RankExit],
    has_stepped: bool = False,
) -> Failure:
    """Return ``failure`` with its culprits, their fault and a finding, from the ``ends`` of its ``ranks``.
    ``has_stepped`` says that a script without a Trainer was past its start."""
    failed, positions = failure.statuses, {one.rank: position for position, one in ranks.items()}

    def found(culprits: Iterable[Position], fault: Fault = "crash", finding: str = "") -> Failure:
        return failure._replace(culprits=tuple(culprits), fault=fault, finding=finding)

    def at(named: Iterable[int]) -> list[Position]:  # records and notes name ranks
        return [positions[rank] for rank in named if rank in positions]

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
        return found(broken, "hardware", "" if is_explained else f"rank {ranks[position].rank}: {error}")
    records = [end.record for end in ends.values() if end.record is not None]
    if hangs := [record for record in records if record.kind == HANG]:
        record = max(hangs, key=lambda record: bool(record.culprits))
        for position in at(record.culprits):  # a rank that has raised an error is silent until it has exited
            if (own := ends[position].record) is not None and own.kind not in (HANG, COMPUTES_DIFFERENTLY):
                return found([position], "crash", f"rank {ranks[position].rank}: {own.message}")
        return found(at(record.culprits), "hang", record.message)
    for record in records:
        if record.kind == DAMAGED_CHECKPOINT:
            return found([])
        if record.kind == COMPUTES_DIFFERENTLY:
            return found(at(record.culprits or positions), "wrong bits")
    if (held := _holdup_of_start(ranks, ends, failed)) is not None:
        return found(at(held.culprits), "hang", f"{'it' if has_stepped else 'its start'} {held.line}")
    # A rank that was killed comes first: those that exit with an error may only have lost their peer.
    crashed = sorted((p for p, status in failed.items() if status != AGAIN), key=lambda p: failed[p] > 0)
    erred = [position for position in failed if ends[position].record is not None]
    return found((crashed or erred)[:1])


def _holdup_of_start(
    ranks: Mapping[Position, RankReport], ends: Mapping[Position, RankExit], failed: Mapping[Position, int]
) -> Holdup | None:
    """Find the ranks that made a replica hang during start-up, or return None. It applies the analysis for a
    hung training step to the activity that each rank wrote to a file while starting."""
    notes = {p: replace(end.start, position=ranks[p].rank) for p, end in ends.items() if end.start}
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
        surveys += [
            Survey(silent=(Activity(r.rank, r.host, doing),)) for p, r in ranks.items() if p not in notes
        ]
    found = holdup(merge(surveys, groups_of_suspects(merge(surveys))), len(notes))
    return found if found and (found.culprits or not failed) else None
