"""Decides whom a failed life is charged to, from what its ranks have left behind. It does no I/O.

The rank that exits first has often only waited for another, so the order of exits is the weakest evidence:

    evidence, the strongest first                 charged                        its host
    --------------------------------------------  -----------------------------  ------------------------
    a rank reports that its GPU is broken         all that do                    is excluded, if only one
    a record of a hang                            its culprits, who may be none  becomes the last choice
    the replica computes other bits than the job  the culprits, or all ranks     becomes the last choice
    a rank crashed, or recorded its own error     the first of them              goes behind the spares
    all ranks left to be restarted                nobody
"""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.failure_record import COMPUTES_DIFFERENTLY, HANG, FailureRecord
from ftruntime.protocol.ids import Position

# Only hardware causes these. A script can cause the other GPU errors too, and would exclude host after host.
BROKEN_GPU: Final = re.compile("uncorrectable (ECC|NVLink)|GPU is lost|fallen off the bus")
Cause = Literal["hardware", "hang", "wrong bits", "crash"]


class RankEnd(NamedTuple):
    """The last error that a rank has printed, and the record that it has left."""

    error: str = ""
    record: FailureRecord | None = None


class Charge(NamedTuple):
    """The ``positions`` that caused a failure. ``reason`` is "" if the first exit describes it well."""

    positions: tuple[Position, ...] = ()
    cause: Cause = "crash"
    reason: str = ""


def charge(ends: Mapping[Position, RankEnd], failed: Mapping[Position, int]) -> Charge:
    """Judge a life whose ranks are all gone.

    ``failed`` has the exit statuses of the ranks that failed by themselves, and not of those that the
    launcher killed afterwards.
    """
    broken = {
        position: error
        for position, end in ends.items()
        for error in (end.error, end.record.message if end.record else "")
        if BROKEN_GPU.search(error)
    }
    for position, error in broken.items():
        return Charge(tuple(broken), "hardware", "" if position in failed else f"rank {position}: {error}")
    records = [end.record for end in ends.values() if end.record is not None]
    if hangs := [record for record in records if record.kind == HANG]:
        record = max(hangs, key=lambda record: bool(record.culprits))
        return Charge(tuple(p for p in record.culprits if p in ends), "hang", record.message)
    for record in records:
        if record.kind == COMPUTES_DIFFERENTLY:
            return Charge(tuple(p for p in record.culprits or ends if p in ends), "wrong bits")
    # A rank that was killed comes first: those that exit with an error may only have lost their peer.
    crashed = sorted((p for p, status in failed.items() if status != AGAIN), key=lambda p: failed[p] > 0)
    erred = [position for position in failed if ends[position].record is not None]
    return Charge(tuple((crashed or erred)[:1]))


def describe_exit(status: int) -> str:
    """Describe the exit status of a process in words."""
    if status < 0:
        return f"was ended by {signal.Signals(-status).name}"
    return {AGAIN: "left to be started anew", FOR_GOOD: "left for good"}.get(status, f"exited with {status}")
