"""Implements an operator's commands (*orders*) as pure functions from one head to the next (design 3.12).

``fthsdp tell`` writes the result by compare-and-set, as a leader writes a commit. An order therefore reaches
every replica, outlives any process, and can be given to a job that is not running.

    order    change to the head                                what the replicas do
    -------  ------------------------------------------------  ----------------------------------------
    save     ``steering.save`` names the end of the chain      one holder writes its next state
    stop     ``until`` is lowered; the old value is kept       they end as after the job's last step
    proceed  ``until`` gets its old value back                 they train on
    go_back  the chain is cut, and the head is ``recovering``  they report, then restore the checkpoint
    forget   a checkpoint is no longer listed                  a rollback no longer waits for it
    skip     ``steering.skips`` gains sample ranges            later plans leave those samples out
    revive   ``steering.revive`` names replicas                their launcher starts them again

Each function raises ConfigError, with the reason and the remedy, if the order cannot be carried out.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from .errors import ConfigError
from .head import Checkpoint, Head, Rollback, SaveRequest, Status, successor
from .ids import Replica, Step
from .ledger import SampleRange
from .plan import Kind
from .skips import ahead, merged
from .timeline import forked

SKIPS_PER_STREAM: Final = 32  # on average; bounds the size of the head, which every commit rewrites


def save(head: Head, keep: bool = False) -> Head:
    """Return ``head`` with a request to checkpoint the newest or a later state, permanently if ``keep``."""
    if head.finished:
        raise ConfigError(f"the job has ended at step {head.end.step}: it writes no further checkpoint")
    return _steered(head, save=SaveRequest(head.version, head.end.step, keep))


def stop(head: Head, step: Step | None = None) -> Head:
    """End the job after ``step``, or after the step that it is training now."""
    end = head.end.step
    if head.finished:
        raise ConfigError(f"the job has ended at step {end} already")
    if step is None:
        idle = head.status is Status.RUNNING and head.plan.kind is Kind.CATCH_UP and len(head.chain) > 1
        step = end if idle else end + 1
    elif step <= end:
        raise ConfigError(f"the job is at step {end}, so it cannot stop after step {step}: name a later one")
    goal = head.goal
    if 0 < goal < step:
        raise ConfigError(f"the job ends at step {goal} anyway, before step {step}")
    return msgspec.structs.replace(_steered(head, goal=goal), until=step)


def proceed(head: Head) -> Head:
    """Cancel an order to stop, whether or not the job has stopped yet."""
    if head.steering.goal is None:
        raise ConfigError("the job was not told to stop")
    return msgspec.structs.replace(_steered(head, goal=None), until=head.goal)


def go_back(head: Head, step: Step) -> Head:
    """Return a head that rolls the job back to the checkpoint of ``step``, or for 0 to the initial state.

    Unlike an automatic rollback, it removes later commits before the members report their states. That is
    safe, because those reports only serve to find the newest state, and here the operator has chosen one.
    """
    first = head.chain[0]
    step = step or first.step
    targets = [(c.lineage, c.name) for c in head.checkpoints if c.step == step]
    if step == first.step:
        targets = [(first.lineage, "initial")]
    if step >= head.end.step:
        raise ConfigError(f"the job is at step {head.end.step}, so step {step} does not lie behind it")
    if not targets:
        raise ConfigError(f"step {step} has no checkpoint: go back to {_choices(head)}")
    lineage, source = targets[-1]
    was_stopped = head.finished and head.steering.goal is not None
    return msgspec.structs.replace(
        _steered(head, save=None, goal=None if was_stopped else head.steering.goal),
        round=head.round + 1,
        status=Status.RECOVERING,
        chain=tuple(commit for commit in head.chain if commit.step <= step),
        checkpoints=tuple(c for c in head.checkpoints if c.step <= step),
        skipped=max(0, head.skipped - (head.end.step - step)),
        rollback=Rollback(head.round + 1, head.end.step, step, lineage, source),
        forks=forked(head, head.round + 1, step),
        until=head.goal if was_stopped else head.until,
    )


def forget(head: Head, step: Step) -> Head:
    """Remove the checkpoints of ``step`` from the head's list, so that the job never returns to them."""
    kept = tuple(c for c in head.checkpoints if c.step != step)
    if kept == head.checkpoints:
        raise ConfigError(f"the job lists no checkpoint of step {step}; it lists {_steps(kept) or 'none'}")
    return msgspec.structs.replace(_steered(head, save=None), checkpoints=kept)


def skip(head: Head, samples: Iterable[SampleRange]) -> Head:
    """Return ``head`` with ``samples`` added to the ranges that are never trained, even after a rollback.

    The head holds a limited number of such ranges. At the limit, those that lie before every listed
    checkpoint are dropped to make room.
    """
    streams = len(head.plan.base.ledger)
    wanted = merged(samples)
    if not all(0 <= r.stream < streams and r.start >= 0 and r.count > 0 for r in wanted):
        raise ConfigError(f"these samples are not of this job, which has {streams} streams")
    skips = merged((*head.steering.skips, *wanted))
    limit = SKIPS_PER_STREAM * streams
    if len(skips) > limit and head.checkpoints:
        skips = merged((*ahead(head.checkpoints[0].ledger, head.steering.skips), *wanted))
    if len(skips) > limit:
        raise ConfigError(
            f"the job would skip {len(skips)} ranges of samples, and it holds {limit}: "
            "forget its oldest checkpoints, so that it can drop the ranges that lie before the others"
        )
    return _steered(head, skips=skips)


def revive(head: Head, replicas: Iterable[Replica]) -> Head:
    """Ask the launcher to start ``replicas`` again, after it has stopped restarting them."""
    return _steered(head, revive=(head.version, tuple(replicas)))


def _steered(head: Head, **changes: object) -> Head:
    """Return the next version of ``head``, with ``changes`` to the operator's commands that it holds."""
    if head.status is Status.LOST:
        raise ConfigError("the store has lost the job's head: wait for its rebuild, or tell it to rebuild")
    return successor(head, steering=msgspec.structs.replace(head.steering, **changes), by=None)


def _choices(head: Head) -> str:
    earlier = _steps(c for c in head.checkpoints if c.step < head.end.step)
    return f"{earlier}, or 0 for the initial state" if earlier else "0 for the initial state"


def _steps(checkpoints: Iterable[Checkpoint]) -> str:
    return ", ".join(map(str, sorted({c.step for c in checkpoints})))
