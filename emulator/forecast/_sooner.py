"""Finds out whether the job would end sooner without a Trainer, and says what to do then.

Of the compared systems, a user can run only checkpoint and restart. The others are bounds, or not public.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from emulator.forecast.recovery import best_interval

from ._commit import commit_share, computing_days
from .availability import COMMIT, INITIAL_WEIGHTS, ROLLBACKS
from .compare import OURS, SYNCHRONOUS, checkpoint_seconds
from .emulated import mtbf_seconds
from .job import PlannedJob
from .labels import label
from .plan import Plan
from .record import days_text, duration_text
from .spread import Spread

LONGEST_DAYS: Final = 36_500  # A job that takes longer never finishes.


class Sooner(msgspec.Struct, frozen=True):
    """Says that the compared ``system`` ends ``days`` before fthsdp. ``text`` adds the cause."""

    system: str
    days: float
    text: str
    remedy: str


def sooner(job: PlannedJob, goodput: Spread, lost: Mapping[str, float], plan: Plan) -> Sooner | None:
    """Return by how much checkpoint and restart ends before fthsdp, or None if it does not."""
    days = {bill.system: bill.days for bill in plan.bills}
    ours, theirs = days[OURS], days[SYNCHRONOUS]
    if theirs >= ours or theirs > LONGEST_DAYS:
        return None
    if ours > LONGEST_DAYS:
        ends = f"ends after {theirs:,.1f} days, and fthsdp would never finish"
    else:
        gain = duration_text(86_400 * (ours - theirs))
        ends = f"ends {gain} sooner, after {days_text(theirs)} in place of {days_text(ours)}"
    if computing_days(job) < theirs * goodput.high:
        ends += " (within the 95% CI, so more --seeds may reverse it)"
    minutes = job.checkpoints.minutes_between
    interval_s = 60 * minutes if minutes else best_interval(mtbf_seconds(job), checkpoint_seconds(job))
    remedy = (
        "Run your unchanged script with fthsdp launch in place of torchrun, "
        f"and let it save every {duration_text(interval_s)}."
    )
    cause = _cause(job, goodput.mean, computing_days(job) / theirs, lost)
    return Sooner(SYNCHRONOUS, ours - theirs, f"{label(SYNCHRONOUS)} {ends}. {cause}", remedy)


def _cause(job: PlannedJob, ours: float, theirs: float, lost: Mapping[str, float]) -> str:
    """Return why a Trainer with the goodput ``ours`` is behind a synchronous job with ``theirs``."""
    if (whole_steps := ours + lost[COMMIT]) > theirs:
        commit_s = commit_share(job) * job.model.step_seconds
        return (
            f"A Trainer's commit takes {commit_share(job):.1%} of this job's step, and pays only with "
            f"steps of about {duration_text(commit_s / (1 - theirs / whole_steps))} or more."
        )
    cause = f"A Trainer's goodput is {ours:.2%} here, against {theirs:.2%}"
    if lost.get(ROLLBACKS, 0.0) + lost.get(INITIAL_WEIGHTS, 0.0) > theirs - whole_steps:
        return f"{cause}; a lower runtime.checkpoint_every or faster storage would raise it."
    return f"{cause}."
