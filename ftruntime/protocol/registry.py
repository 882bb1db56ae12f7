"""Creates a job, continues it under another configuration, and registers its members (design 3.2).

These are pure functions of the head. A new incarnation *fences* the old one: the store refuses the old one's
writes. A process whose answer was lost registers again, and must not fence itself by that. So each process
sends a unique *nonce*, and a repeated nonce gets the same incarnation.
"""

from collections.abc import Collection

import msgspec

from .config import JobConfig
from .errors import ConfigError
from .head import Commit, Head, Rollback, Status, Steering, successor
from .ids import Incarnation, MemberId, Replica, Step
from .ledger import exhausted
from .plan import Kind, Plan, beginning
from .planner import durations
from .skips import merged

NO_JOB = "no job"  # ``JobConfig.replaces`` of a process that has found none


def genesis(config: JobConfig, until: Step = 0) -> Head:
    """Return a job's first head: round 0 is closed, and round 1 waits for holders of the initial state.

    until: the step with which the job ends; 0: it has no end. A run whose data is used up ends at once
    """
    base = beginning(config)
    plan = Plan(
        round=1,
        kind=Kind.CATCH_UP,
        base=base,
        contributors=(),
        ranges=(),
        catchers=(),
        divisor=0,
        lr_factor=0.0,
        durations=durations(config, 0),
        reason="the job begins: waiting for replicas",
    )
    return Head(
        version=1,
        epoch=1,
        round=1,
        status=Status.RUNNING,
        plan=plan,
        chain=(Commit(base.step, base.lineage, 0, ()),),
        incarnations=((0, ""),) * config.replicas,
        job=config.digest(),
        trail=() if config.trail else None,
        until=base.step if base.step and exhausted(base.ledger, config.stream_ends) else until,
        steering=Steering(skips=merged(config.origin.skips)),
    )


def identity(head: Head) -> str:
    """Return a string that identifies the job's configuration and newest state, for
    ``JobConfig.replaces``."""
    return f"{head.job}/{head.end.lineage}"


def take_over(
    config: JobConfig, head: Head, replica: Replica, leased: Collection[MemberId], until: Step = 0
) -> Head | None:
    """Return the head with which a stopped job continues under ``config`` (design 3.9).

    If ``config`` has the same initial state and shape, only the job's digest changes. Otherwise a new run
    begins, in a new epoch, and the steps beyond its origin are recorded as a rollback. Returns None if
    another replica has a lease, or if the job has moved on since this process looked at it: the process would
    otherwise throw away steps that it has never seen (!).
    """
    if config.replaces != identity(head) or any(m.replica != replica and head.current(m) for m in leased):
        return None
    first = genesis(config, until)
    shapes = [(h.chain[0], len(h.incarnations), len(h.plan.base.ledger)) for h in (head, first)]
    if shapes[0] == shapes[1]:
        return successor(head, job=first.job, by=None)
    skips = head.steering.skips if config.origin.ledger else ()
    rollback = None
    next_phase = not config.origin.ledger and head.stored(head.end.lineage)  # it counts from 0 again
    if head.end.step > first.end.step and not next_phase:
        source = next((c.name for c in reversed(head.checkpoints) if c.step <= first.end.step), "initial")
        rollback = Rollback(first.round, head.end.step, first.end.step, first.end.lineage, source)
    return msgspec.structs.replace(
        first,
        version=head.version + 1,
        epoch=head.epoch + 1,
        incarnations=(head.incarnations + first.incarnations)[: config.replicas],
        rollback=rollback,
        steering=Steering(skips=merged((*skips, *config.origin.skips))),
    )


def superseded(head: Head, replica: Replica, nonce: str, attempt: int) -> bool:
    """Whether a newer process of ``replica`` has registered than the one identified by ``nonce``.

    ``attempt`` counts the replica's processes before this one. The first process registers as incarnation 1
    or higher, the second as 2 or higher, and so on. So another process with an incarnation above ``attempt``
    is taken to be newer. A process that was presumed dead and registers late must not fence its
    successor (!).
    """
    incarnation, registered = head.incarnations[replica]
    return incarnation > attempt and registered != nonce


def register(
    config: JobConfig, head: Head, replica: Replica, nonce: str, attempt: int = 0, until: Step = 0
) -> tuple[Head, Incarnation]:
    """Register a new incarnation of ``replica``. Returns the head to write and the incarnation.

    Repeating a ``nonce`` returns the same incarnation and an unchanged head (!). Raises ConfigError if
    ``config`` or the initial state differs from the job's; the process must then stop.

    attempt:  the number of earlier processes of this replica. The new incarnation exceeds this as well as the
              head's count, which alone could repeat an incarnation after the store has reverted to older data
    until:    the last step that this process was asked to train. The job runs to the largest such step, so a
              finished job resumes only if it is restarted with a larger one
    """
    differs = head.job not in config.digests()
    if differs and config.initial_digest and head.chain[0] != genesis(config).chain[0]:
        raise ConfigError(
            f"the initial parameters of replica {replica} differ from the job's, or its optimizer settings "
            "or data do: seed before the model is made; a changed script needs a new folder or store"
        )
    if differs:
        raise ConfigError(
            f"replica {replica} is configured as {config.digest()} but the job runs as {head.job}: "
            "give every replica the same configuration and data, or begin another job with a checkpoint of "
            "this one and a store of its own"
        )
    incarnation, last_nonce = head.incarnations[replica]
    if last_nonce == nonce:
        return head, incarnation
    incarnation = max(incarnation, attempt) + 1
    lives = list(head.incarnations)
    lives[replica] = (incarnation, nonce)
    out_of_data = head.finished and exhausted(head.plan.base.ledger, config.stream_ends)
    until = head.goal if out_of_data else max(head.goal, until)
    quarrels = tuple(pair for pair in head.quarrels if replica not in pair)  # they were of its earlier lives
    registered = successor(head, incarnations=tuple(lives), quarrels=quarrels, by=None)
    if head.steering.goal is not None:  # a restart does not undo an operator's stop (!)
        steering = msgspec.structs.replace(head.steering, goal=until)
        return msgspec.structs.replace(registered, steering=steering), incarnation
    return msgspec.structs.replace(registered, until=until), incarnation
