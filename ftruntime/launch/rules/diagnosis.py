"""Turns the facts about a failed life into one ``Failure``. It does no I/O.

A life is diagnosed twice. Its first exits decide at once whether it is restarted. The culprit and the cause
are sought only when all ranks are gone, because the culprit is often one that the launcher had to kill.
"""

import re
import signal
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.health.failure_causes import FailureCause, Limit
from ftruntime.health.failure_record import BROKEN_GPU, DAMAGED_CHECKPOINT, DEBUGGER_QUIT, HANG, NEXT_PHASE
from ftruntime.health.gpu_health import GPU_ERROR_TEXT
from ftruntime.health.heartbeat import RankError
from ftruntime.health.step_count import LOST_PEER
from ftruntime.launch.hosts import LifeReport, RankExit
from ftruntime.protocol.ids import Position, Replica
from ftruntime.protocol.leaving import GROWS

from .blame import blame
from .failure import Cause, Ended, Failure
from .job_view import JobView, ReplicaView
from .supervisor import ProcessState

SILENT_SIGNALS: Final = (-signal.SIGKILL, -signal.SIGSEGV, -signal.SIGBUS, -signal.SIGTERM)
FROM_OUTSIDE: Final = (-signal.SIGKILL, -signal.SIGINT, -signal.SIGHUP)
LAST_WORDS: Final = re.compile(r"^rank \d+ of replica \d+.* ends: |^replica \d+ ends after ")
WAS_ASKED: Final = "it was asked to leave, by SIGTERM or `fthsdp tell leave`"


def diagnose(report: LifeReport, view: JobView, number: Replica, overdue: Failure | None = None) -> Failure:
    """Explain why a life ends: first when a rank has failed or a rule has found it ``overdue``, and again
    when the supervisor has heard that it is gone."""
    replica = view[number]
    if (first := replica.status.life.end) is not None:
        return _with_cause(_with_culprits(first, report, view, replica), report, replica)
    # A rank may have raised an error and not exited. If a time limit then ends the life, that error is why.
    error = view.supervisor.blocked_error(number)
    if overdue is not None:
        if error is None or overdue.culprits or overdue.code is FailureCause.LOST_HOST:
            return overdue
        limit, remark = overdue.limit, f"; {overdue.reason}"
    elif error is None or not _have_only_waited(report, error, bool(view.incarnation(number))):
        return _of_exits(report, view, replica)
    else:
        limit, remark = None, ""
        if set(report.failed.values()) != {AGAIN}:  # that timeout may be what the user must raise
            first_exit = report.exits[min(report.failed)]
            remark = f"; then a collective failed: {first_exit.error or describe_exit(first_exit.status)}"
    return _of_exits(report, view, replica, error)._replace(limit=limit, remark=remark)


def describe_exit(status: int) -> str:
    """Describe the exit status of a process in words."""
    if status < 0:
        names = {known.value: known.name for known in signal.Signals}  # most real-time signals have none
        return f"was ended by {names.get(-status, f'signal {-status}')}"
    words = {AGAIN: "exited and asked to be restarted", FOR_GOOD: "exited and asked not to be restarted"}
    return words.get(status, f"exited with {status}")


def is_gpu_error(error: str) -> bool:
    """Whether ``error`` is one of the messages with which CUDA reports a broken GPU."""
    return GPU_ERROR_TEXT.search(error) is not None


def is_gpu_loss(status: int, error: str) -> bool:
    """Whether a rank failed because its own GPU is lost. Its peers fail too, but with connection errors."""
    return status == -signal.SIGKILL or is_gpu_error(error)


# -- at the first exit ---------------------------------------------------------------------------


def _have_only_waited(report: LifeReport, error: RankError, has_joined: bool) -> bool:
    """Whether a time limit has ended the failed ranks, while the one with ``error`` could not exit."""

    def has_timed_out(position: Position, status: int) -> bool:
        line = report.exits[position].error
        is_of_library = status > 0 and LOST_PEER.search(line) is not None
        return (is_of_library or status == -signal.SIGABRT) and not is_gpu_error(line)

    failed = report.failed
    if set(failed.values()) == {AGAIN}:  # at the full limit, a rank's watchdog ends it with that status
        return error.status != AGAIN
    is_own = not LOST_PEER.search(error.record.message)
    return is_own and not has_joined and all(map(has_timed_out, failed, failed.values()))


def _evidence(report: LifeReport, blocked: RankError | None) -> Mapping[Position, RankExit]:
    """Return the exits as they would be, if the rank that is ``blocked`` had exited."""
    if blocked is None:
        return report.exits
    exits = {  # the others have only waited for that rank
        position: replace(ended, record=None) if ended.record and ended.record.kind == HANG else ended
        for position, ended in report.exits.items()
    }
    rank = report.ranks[blocked.position]
    own = rank.exit or RankExit(blocked.position, blocked.status, "", rank.raised)
    record = own.record
    if record is None or record.kind == HANG:
        # Without a Trainer no step is known, so an exit would have left no record.
        record = blocked.record if blocked.round_s or blocked.record.kind == BROKEN_GPU else None
    return exits | {blocked.position: replace(own, error=blocked.record.message, record=record)}


def _of_exits(
    report: LifeReport, view: JobView, replica: ReplicaView, blocked: RankError | None = None
) -> Failure:
    """Describe a failure by one rank. Prefer one that has lost its GPU, then one that crashed, then one that
    asked to be restarted."""
    exits, is_plain = _evidence(report, blocked), view.supervisor.script.is_plain
    failed = {blocked.position: blocked.status} if blocked else report.failed
    # After a notice no GPU counts as lost, because a scheduler then kills healthy ranks.
    may_lose = view.shrinks and not view.supervisor.is_ending
    lost = {p: status for p, status in failed.items() if may_lose and is_gpu_loss(status, exits[p].error)}
    position, status = min((lost or failed).items(), key=lambda found: found[1] == AGAIN)
    rank, error, record = report.ranks[position], exits[position].error, exits[position].record
    how = f"exited with {status}" if is_plain and status > 0 else describe_exit(status)
    reason = f"rank {rank.rank} {'has failed, and did not exit' if blocked else how}"
    # Such a rank says why it ends, or nothing. Any other line is an earlier warning, which would mislead.
    is_ordinary = not replica.status.missing and all(report.ranks[p].pid for p in failed)
    is_silent = status in SILENT_SIGNALS or (status == AGAIN and is_ordinary and not is_plain)
    if rank.is_given_up:  # nobody has seen it exit
        reason = error
    elif error and (not is_silent or is_gpu_error(error) or LAST_WORDS.search(error)):
        reason += f": {error}"
    node = rank.node
    is_phase_over = record is not None and record.kind == NEXT_PHASE and set(failed.values()) == {AGAIN}
    if record is not None and record.kind == NEXT_PHASE:  # if it is not over, the rank died on its way out
        reason, record = record.message if is_phase_over else reason, None
    elif record is not None and record.kind == DAMAGED_CHECKPOINT:
        record, node = None, ""  # no step has failed, and no other host would do better
    if replica.status.growing and not lost and AGAIN in failed.values():
        reason = GROWS
    gpus = {p: exits[p].error or describe_exit(lost[p]) for p in lost}
    if is_phase_over:
        return Failure(reason, Ended.PHASE_OVER, statuses=failed, blocked=blocked, gpus=gpus)
    remark = "; if nobody has killed it, look for the OOM killer in its host's kernel log"
    if report.is_reclaimed:  # the ranks of a silent node only count as killed
        remark = "; check that host and its network"
    return Failure(
        reason,
        Ended.LEFT if status == AGAIN else Ended.ERROR if status > 0 else Ended.KILLED,
        for_good=FOR_GOOD in failed.values(),
        record=record,
        lost_gpu=bool(lost),
        node=node,
        gpu_error=is_gpu_error(error) or (record is not None and record.kind == BROKEN_GPU),
        lost_host=report.is_reclaimed,
        terminated=-signal.SIGTERM in failed.values(),
        statuses=failed,
        blocked=blocked,
        remark=remark if status == -signal.SIGKILL else "",
        gpus=gpus,
    )


# -- when all ranks are gone ---------------------------------------------------------------------


def _with_culprits(first: Failure, report: LifeReport, view: JobView, replica: ReplicaView) -> Failure:
    """Add who is to blame, and make the supervisor's reason more precise by that."""
    life, failed, has_joined = replica.status.life, first.statuses, bool(view.incarnation(replica.number))
    found = first._replace(reason=replica.status.verdict.reason, culprits=(), gpus={})
    # A leave that was announced, as after a notice, to grow or for the next phase, is nobody's fault.
    has_left = (life.announced is not None or life.cause is Cause.PLANNED) and set(failed.values()) == {AGAIN}
    if has_left or replica.state is ProcessState.DONE or not report.ranks:
        return found
    ranks, exits = report.ranks, _evidence(report, first.blocked)
    if has_joined or (first.blocked and not _was_held_up(first.blocked, exits)):
        exits = {position: replace(ended, start=None) for position, ended in exits.items()}
    found = blame(found, ranks, exits, has_stepped=view.supervisor.script.count.step > 0)
    if found.fault == "hardware" and view.shrinks:  # the host's other GPUs stay in use
        unseen = (p for p in found.culprits if not (p in failed and is_gpu_loss(failed[p], exits[p].error)))
        found = found._replace(fault="crash", gpus=dict.fromkeys(unseen, found.finding))
    elif not (found.culprits or failed) and len({rank.node for rank in ranks.values()} - {""}) == 1:
        found = found._replace(culprits=tuple(ranks), fault="hang")  # it was ended on its only host
    if first.culprits and found.fault != "hardware":  # the launcher itself has seen that rank frozen
        found = found._replace(culprits=first.culprits, fault="hang", finding="")
    reason, finding = found.reason, found.finding
    if finding and replica.state is ProcessState.RESTING:
        was_ended_as_hung = not (failed or view.supervisor.is_ending)
        reason = f"{finding}; {reason}" if was_ended_as_hung and not has_joined else finding
    elif finding and found.fault == "hang" and not has_joined:  # otherwise why it is given up says more
        reason = f"{reason}; {finding}"
    was_quit = any(ended.record and ended.record.kind == DEBUGGER_QUIT for ended in exits.values())
    return found._replace(reason=reason, was_quit=was_quit)


def _was_held_up(error: RankError, exits: Mapping[Position, RankExit]) -> bool:
    """Whether the rank with ``error`` may have waited in a collective for one that hangs by itself, as in
    ``except FileNotFoundError: barrier()`` while another rank downloads."""
    own = exits[error.position].start
    has_waited = bool(own and own.collective) or LOST_PEER.search(error.record.message) is not None
    return has_waited and any(ended.start is not None and not ended.start.waits for ended in exits.values())


def _with_cause(failure: Failure, report: LifeReport, replica: ReplicaView) -> Failure:
    """Add the code, the ranks and the limit that the job's history records.

    One fault leaves evidence of several kinds. When a host is lost, for example, the other ranks raise errors
    or report a hang. So the cases stand in the order of their strength, and the first that applies decides.
    """
    life, culprits, failed = replica.status.life, failure.culprits, failure.statuses
    first = culprits or tuple(failed)[:1]

    def because(code: FailureCause, named: tuple[Position, ...], limit: Limit | None = None) -> Failure:
        return failure._replace(code=code, named=named, limit=limit)

    if failure.fault == "hardware" or failure.gpu_error:
        return because(FailureCause.BROKEN_GPU, culprits)
    if (loss := report.loss) is not None:
        return because(loss.code, loss.named, loss.limit)._replace(summary=loss.reason)
    if failure.how is Ended.UNSTARTED:
        return because(FailureCause.NOT_STARTED, ())
    if failure.how is Ended.HUNG:
        return because(failure.code, culprits, failure.limit)
    if failure.fault == "wrong bits":
        return because(FailureCause.WRONG_BITS, culprits)
    statuses = [failed[position] for position in first if position in failed]
    # A wait is recorded as a hang after ten seconds, also that for a rank which the OOM killer then ends.
    if any(status in FROM_OUTSIDE for status in statuses):
        return because(FailureCause.KILLED, first)
    if -signal.SIGTERM in statuses:
        return because(FailureCause.PREEMPTED, first)
    has_only_left = failure.how is Ended.LEFT and (failure.record is None or failure.record.kind == HANG)
    # Ranks that were told to save may end before the full limit, and the rule that told them is the cause.
    if replica.ordered and life.cause is Cause.STALLED and (failure.fault == "hang" or has_only_left):
        return because(replica.ordered.code, culprits, replica.ordered.limit)
    if failure.fault == "hang":
        records = (ended.record for ended in _evidence(report, failure.blocked).values())
        limits = (record.limit for record in records if record and record.kind == HANG)
        return because(FailureCause.HANG, culprits, next(filter(None, limits), None))
    if any(status < 0 for status in statuses):
        return because(FailureCause.CRASHED, first)
    if culprits or not has_only_left:
        return because(FailureCause.EXCEPTION, first)
    if life.announced is Cause.PREEMPTED:
        return because(FailureCause.PREEMPTED, ())._replace(summary=WAS_ASKED)
    return because(FailureCause.LEFT, first)
