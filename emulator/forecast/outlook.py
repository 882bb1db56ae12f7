"""Works out what a decision needs beside the goodput: the risk of a rollback, the cost of a late failure, and
the assumptions on which the job's duration depends most."""

import math
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from . import availability
from ._failure_kinds import rollbacks_in_plan
from .assumptions import Assumption, assumptions
from .data_and_pauses import behind_share, seek_at
from .emulated import mtbf_seconds
from .job import PlannedJob
from .seed import AWAY, SHRUNK, stalled_share

LATE_DAY: Final = 20.0  # of training; a shorter job is asked about its last day
MOVERS: Final = 3


class Mover(msgspec.Struct, frozen=True):
    """Says that the job would take ``days`` in all, with ``goodput``, if ``assumption`` were ``worse``."""

    assumption: Assumption
    worse: str
    days: float
    goodput: float


class LateFailure(msgspec.Struct, frozen=True):
    """Describes a mean failure on ``day`` of training.

    lost_seconds:  the time of the whole job that it costs, with the seek
    seek_seconds:  for how long the restarted replica reads past the data of ``seek_steps`` steps
    seek_stalls:   whether all replicas wait for that
    """

    day: float
    lost_seconds: float
    seek_steps: int
    seek_seconds: float
    seek_stalls: bool


class Outlook(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the risks of a plan.

    rollbacks:       how often the job is expected to go back to a checkpoint, by about ``rollback_steps``
    loss_chance:     the chance that it does so at all
    behind_share:    the share of the time in which an evaluating replica is no backup
    movers:          the assumptions that lengthen the job most if they are wrong, the largest first
    """

    rollbacks: float
    rollback_steps: float
    loss_chance: float
    behind_share: float
    late_failure: LateFailure
    movers: list[Mover]


def outlook(job: PlannedJob, goodput: float, lost: Mapping[str, float], days: float) -> Outlook:
    """Return the outlook of a job that takes ``days``, and has ``lost`` these shares of them."""
    rollbacks = rollbacks_in_plan(job)
    return Outlook(
        rollbacks=rollbacks,
        rollback_steps=availability.steps_per_rollback(job),
        loss_chance=-math.expm1(-rollbacks),
        behind_share=behind_share(job),
        late_failure=_late_failure(job, lost),
        movers=sorted(_movers(job, goodput, lost, days), key=lambda mover: -mover.days)[:MOVERS],
    )


def failures_share(lost: Mapping[str, float]) -> float:
    """Return the share of the time that failures cost."""
    return sum(share for name, share in lost.items() if name not in availability.PLANNED)


def _late_failure(job: PlannedJob, lost: Mapping[str, float]) -> LateFailure:
    day = min(LATE_DAY, job.plan.days)
    seek = seek_at(job, job.planned_steps * day / job.plan.days)
    usual_s = (failures_share(lost) - lost.get(availability.SEEKING, 0.0)) * mtbf_seconds(job)
    return LateFailure(day, usual_s + seek.lost_seconds, round(seek.steps), seek.seconds, seek.stalls)


def _movers(job: PlannedJob, goodput: float, lost: Mapping[str, float], days: float) -> Iterator[Mover]:
    """Yield what each assumption does if it is twice as bad, so that the time lost to it is lost twice."""
    named = {each.name: each for each in assumptions(job)}
    restarts = lost[AWAY] + (stalled_share(lost) if job.min_replicas == job.layout.replicas else 0.0)
    for name, worse, share in (
        ("time between failures", "half as long", failures_share(lost)),
        ("restart time", "twice as long", restarts),
        ("commit of a step", "twice as long", lost[availability.COMMIT]),
        ("seek past a step", "twice as long", lost.get(availability.SEEKING, 0.0)),
        ("evaluation", "twice as long", lost.get(availability.EVALUATION, 0.0)),
        ("checkpoints", "half as often", lost.get(availability.ROLLBACKS, 0.0)),
        ("repair time", "twice as long", lost.get(availability.NO_SPARE, 0.0) + lost.get(SHRUNK, 0.0)),
        ("maintenance", "twice as much", lost.get(availability.MAINTENANCE, 0.0)),
    ):
        if share:
            yield Mover(named[name], worse, days * (1 + share), goodput / (1 + share))
    # Given days of training hold at any step time, but a given number of steps does not.
    if (high_s := job.seen.step_high_seconds) and job.source_of("plan.days").kind == "predicted":
        slower = high_s / job.model.step_seconds
        yield Mover(named["step time"], f"{high_s:.3g} s, the end of its interval", days * slower, goodput)
