"""Gives the end of a replica its cause code, its ranks and its limit. It does no I/O.

One fault leaves evidence of several kinds. When a host is lost, for example, the other ranks raise errors or
report a hang. So the cases stand in the order of their strength, and the first that applies decides.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from typing import Final, NamedTuple

from ftruntime._failure_causes import FailureCause, Limit
from ftruntime.failure_record import HANG
from ftruntime.protocol.ids import Position

from .blame import Charge
from .life_end import Ended, LifeEnd

FROM_OUTSIDE: Final = (-signal.SIGKILL, -signal.SIGINT, -signal.SIGHUP)
WAS_ASKED: Final = "it was asked to leave, by SIGTERM or `fthsdp tell leave`"


class Diagnosis(NamedTuple):
    """Says why a replica has ended. ``reason`` is "" if the exit of its first rank says enough."""

    code: FailureCause
    positions: tuple[Position, ...] = ()
    reason: str = ""
    limit: Limit | None = None


class Evidence(NamedTuple):
    """Holds what the launcher knows of a failed replica once its ranks are gone.

    failed:     the exit statuses of the ranks that have failed by themselves
    of_hosts:   why a host was taken from the replica, if one was
    ordered:    why the launcher has told the ranks to save, if they have then ended before the full limit
    was_asked:  the replica has announced that it leaves on request
    """

    end: LifeEnd
    failed: Mapping[Position, int]
    charge: Charge = Charge()
    of_hosts: Diagnosis | None = None
    ordered: LifeEnd | None = None
    was_asked: bool = False


def diagnose(evidence: Evidence) -> Diagnosis:
    """Return the cause that explains ``evidence`` best."""
    end, charge = evidence.end, evidence.charge
    if charge.cause == "hardware" or end.gpu_error:
        return Diagnosis(FailureCause.BROKEN_GPU, charge.positions)
    if evidence.of_hosts is not None:
        return evidence.of_hosts
    if end.how is Ended.UNSTARTED:
        return Diagnosis(FailureCause.NOT_STARTED)
    if end.how is Ended.HUNG:
        return Diagnosis(end.code or FailureCause.HANG, charge.positions, limit=end.limit)
    if charge.cause == "wrong bits":
        return Diagnosis(FailureCause.WRONG_BITS, charge.positions)
    positions = charge.positions or tuple(evidence.failed)[:1]
    statuses = [evidence.failed[position] for position in positions if position in evidence.failed]
    # A wait is recorded as a hang after ten seconds, also that for a rank which the OOM killer then ends.
    if any(status in FROM_OUTSIDE for status in statuses):
        return Diagnosis(FailureCause.KILLED, positions)
    if -signal.SIGTERM in statuses:
        return Diagnosis(FailureCause.PREEMPTED, positions)
    has_only_left = end.how is Ended.LEFT and (end.record is None or end.record.kind == HANG)
    if evidence.ordered is not None and (charge.cause == "hang" or has_only_left):
        code = evidence.ordered.code or FailureCause.HANG
        return Diagnosis(code, charge.positions, limit=evidence.ordered.limit)
    if charge.cause == "hang":
        return Diagnosis(FailureCause.HANG, charge.positions, limit=charge.limit)
    if any(status < 0 for status in statuses):
        return Diagnosis(FailureCause.CRASHED, positions)
    if has_only_left and not charge.positions:
        if evidence.was_asked:
            return Diagnosis(FailureCause.PREEMPTED, reason=WAS_ASKED)
        return Diagnosis(FailureCause.LEFT, positions)
    return Diagnosis(FailureCause.EXCEPTION, positions)
