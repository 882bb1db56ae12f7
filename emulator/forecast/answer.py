"""Builds the go or no-go verdict on a planned job, with its reasons and supporting figures."""

import math
from collections.abc import Sequence

import msgspec

from emulator.virtual.results.summary import release
from ftruntime.protocol.config import Timeouts

from ._failure_kinds import expected_outages, failure_kinds, planned_failures, unlogged_overlaps
from ._sooner import Sooner, sooner
from .assumptions import Assumption, assumptions
from .availability import (
    COMMIT,
    EVALUATION,
    INITIAL_WEIGHTS,
    MAINTENANCE,
    NO_SPARE,
    ROLLBACKS,
    SEEKING,
    UNLIKELY,
    long_term_losses,
    outages_in_plan,
    steps_per_rollback,
)
from .capacity import Check, at_most
from .compare import Part, System, parts, systems, with_commit
from .data_and_pauses import behind_share, seek_at
from .emulated import away_seconds, fatal_share, mtbf_seconds
from .gpu_loss import GpuLossEstimate, shrunk_share
from .job import Accept, PlannedJob
from .job_file import MOST_RUN_HOURS, MOST_RUN_STEPS
from .labels import label
from .more_replicas import more_replicas
from .outlook import Outlook, failures_share, outlook
from .plan import Plan, plan
from .record import duration_text, reading
from .seed import AWAY, SHRUNK, SeedResult
from .sizes import with_best_storage
from .spread import Spread, each_costs, mean_share, percent_format, share_left
from .survey import Survey, survey

SCHEMA = 2  # In 1, ``effective`` includes the commits.
TRAINING_TIME = "effective training time"  # name of the check that compares it with what is asked for
LONGEST_STALL = "longest stall"
FAILURES_A_SEED = 4  # that are advised if the sample is too small


class Lever(msgspec.Struct, frozen=True):
    """Names a possible improvement. ``gain`` estimates the share of the time that it would save."""

    what: str
    gain: float


class _KindResult(msgspec.Struct, frozen=True):
    """Holds what the worst form of a kind of failure did in a run of its own.

    share, expected:  its part of all failures, and their number in the planned days
    cost_seconds:     an upper bound on the training time that one of them costs
    """

    name: str
    share: float
    expected: float
    stall_seconds: float
    cost_seconds: float


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the verdict on a job, as ``summary.json`` has it. It depends only on the job and its seeds.

    go:           whether every check passed
    reasons:      one line for each failed check
    capacity:     the checks that the job fits its machines
    acceptance:   the checks that its emulated runs are good enough
    gap_seconds:  the time between failures in the whole job
    read:         lines that summarise the job's failure log
    effective:    the goodput: the share of time spent training, without commits, and its confidence
                  interval; null if nothing was emulated
    lost:         the remaining time, as a share for each cause, such as a phase of a stall or absent replicas
    stalls:       the seconds that each pause of all replicas lasted
    catch_ups:    the seconds that each returning replica needed to catch up
    systems:      how a synchronous job and FT-HSDP as published would fare at the same failure rate. The
                  row with the highest ``effective`` ends first, and the last row's is the goodput
    parts:        the duration of each phase of the stall after one failure
    levers:       possible improvements, largest first
    plan:         duration, cost and spares (``plan.py``); null where nothing was emulated
    outlook:      rollbacks, a late failure and the weightiest assumptions (``outlook.py``); null likewise
    gpu_loss:     restarting against shrinking (``gpu_loss.py``); null where it was not estimated
    invariants:   name -> [times checked, times violated]
    seeds:        (seed, share of its time in whole steps, failures that struck, trace hash) of each run
    virtual_hours:  the time that those runs cover; ``skipped_hours`` of it were steady, and not emulated
    kinds:        the stall and the cost of each kind of failure that the job can expect
    assumptions:  the figures that the answer rests on, each with its source
    survey:       statistics of the whole failure log (``survey.py``)
    bursts:       report lines on the worst bursts of failures
    more_replicas:  whether a job of one replica would gain from several; "" if it has several
    sooner:       by how much checkpoint and restart would end before fthsdp; null if it would not
    job:          the configuration, without the failures read from a log
    """

    schema: int = SCHEMA
    version: str
    go: bool
    reasons: list[str]
    capacity: list[Check]
    acceptance: list[Check] = []
    gap_seconds: float
    read: list[str] = []
    effective: Spread | None = None
    lost: dict[str, float] = {}
    stalls: list[float] = []
    catch_ups: list[float] = []
    systems: list[System] = []
    parts: list[Part] = []
    levers: list[Lever] = []
    plan: Plan | None = None
    outlook: Outlook | None = None
    gpu_loss: GpuLossEstimate | None = None
    invariants: dict[str, tuple[int, int]] = {}
    seeds: list[tuple[int, float, int, str]] = []
    virtual_hours: float = 0.0
    skipped_hours: float = 0.0
    kinds: list[_KindResult] = []
    min_replicas: int = 0
    assumptions: list[Assumption] = []
    survey: Survey = Survey()
    bursts: list[str] = []
    more_replicas: str = ""
    sooner: Sooner | None = None
    job: PlannedJob


def refused(job: PlannedJob, checks: list[Check]) -> Answer:
    """Return the no-go answer for a job that fails a capacity check, without emulating it."""
    return Answer(
        version=release(),
        go=False,
        reasons=_reasons(checks),
        capacity=checks,
        gap_seconds=mtbf_seconds(job),
        read=reading(job),
        min_replicas=job.min_replicas,
        assumptions=assumptions(job),
        survey=survey(job),
        job=msgspec.structs.replace(job, recorded=()),
    )


def answer(
    job: PlannedJob,
    checks: list[Check],
    runs: Sequence[SeedResult],
    drill: SeedResult,
    bursts: Sequence[SeedResult] = (),
    struck: Sequence[SeedResult] = (),
) -> Answer:
    """Build the go or no-go verdict from the emulated ``runs``. The stress run ``drill`` is checked only for
    invariants. The runs of the worst failure ``bursts`` are also checked for stalls and lost steps. Those in
    ``struck`` show what each kind of failure does, whether or not ``runs`` have drawn it."""
    kinds = _kind_results(job, struck)
    emulated = _effective(job, runs, kinds)
    effective, lost = _with_long_term_losses(job, runs, emulated)
    compared = _compared(job, emulated, lost)
    likely = [run for run in runs if not run.is_early]  # The others' kinds are judged by their chance.
    stall = _with_seek(job, _stall_check(job, [*likely, *bursts], kinds))
    trains = _effective_check(job, effective, lost, runs)
    best = with_best_storage(job)
    if not trains.ok and _effective_check(best, *_with_long_term_losses(best, runs, emulated), runs).ok:
        mend = "it passes with faster storage than the assumed one: set checkpoints.storage_gbytes"
        trains = msgspec.structs.replace(trains, ok=True, mend=mend)
    accepted = [
        trains,
        *([stall] if applies(job, "longest_stall_seconds") else []),
        *([_lost_steps_check(job, likely, bursts)] if applies(job, "lost_steps") else []),
        _safety_check(runs, drill, bursts, {kind.name: run for kind, run in zip(kinds, struck, strict=True)}),
    ]
    reasons = _reasons([*checks, *accepted])
    planned = plan(job, compared)
    return msgspec.structs.replace(
        refused(job, checks),
        go=not reasons,
        reasons=reasons,
        acceptance=accepted,
        effective=effective,
        lost=lost,
        stalls=sorted(stall.seconds for run in runs for stall in run.history.stalls),
        catch_ups=sorted(seconds for run in runs for seconds in run.history.catch_ups),
        systems=compared,
        plan=planned,
        outlook=outlook(job, effective.mean, lost, planned.bills[-1].days),
        parts=parts(runs),
        levers=_levers(lost),
        invariants=_invariants([*runs, drill, *bursts, *struck]),
        bursts=_burst_lines(job, bursts),
        more_replicas=more_replicas(job),
        sooner=sooner(job, effective, lost, planned),
        seeds=[(run.seed, run.effective, len(run.history.strikes), run.trace_hash) for run in runs],
        virtual_hours=sum(run.seconds for run in runs) / 3600,
        skipped_hours=sum(run.skipped_seconds for run in runs) / 3600,
        kinds=kinds,
    )


def applies(job: PlannedJob, limit: str) -> bool:
    """Return whether the job is held to a ``limit`` of ``accept`` on stalls or lost steps. A single replica
    stalls and rolls back at each failure, which its training time counts, so only a chosen limit applies."""
    is_chosen = f"accept.{limit}" in job.sources or getattr(job.accept, limit) != getattr(Accept(), limit)
    loses_all = limit == "lost_steps" and not job.runtime.checkpoint_every
    return job.layout.replicas > 1 or is_chosen or loses_all


def _struck(job: PlannedJob, run: SeedResult) -> float:
    """Count the failures of a run. A failure near the run's end counts only in part: if half of its downtime
    falls within the run, it counts as 0.5."""
    away = away_seconds(job)
    return sum(min(1.0, (run.seconds - strike.at) / away) for strike in run.history.strikes)


def _kind_results(job: PlannedJob, struck: Sequence[SeedResult]) -> list[_KindResult]:
    found = []
    for kind, run in zip(failure_kinds(job), struck, strict=False):
        cost_s = (1 - run.effective) * run.seconds / max(1, len(run.history.strikes)) + run.pending_seconds
        if run.pending_seconds:  # Only the first run has seen how long all wait for a replica that returns.
            cost_s += struck[0].lost["join"] * struck[0].seconds
        found.append(_KindResult(kind.name, kind.share, kind.expected, run.longest_stall_seconds, cost_s))
    return found


def _effective(job: PlannedJob, runs: Sequence[SeedResult], kinds: Sequence[_KindResult]) -> Spread:
    """Return the effective training time of ``runs``, with its confidence interval.

    Most losses are estimated per failure. The time lost to shrunk replicas is averaged over the runs instead,
    because it stems mostly from failures that happened before a run began.
    """
    left = share_left(_failure_cost(job, runs, kinds), mtbf_seconds(job))
    if not job.shrinks:
        return left
    shrunk = mean_share([run.lost[SHRUNK] for run in runs])
    if not all(run.lost[SHRUNK] and not run.is_early for run in runs):
        # Shortages are too rare for these runs to measure, and a failure that came early has added one.
        model = shrunk_share(job)
        if any(run.is_early for run in runs):
            shrunk = Spread(model, 0.0, model)
        shrunk = msgspec.structs.replace(shrunk, high=max(shrunk.high, model))
    shares = (left.mean - shrunk.mean, left.low - shrunk.high, left.high - shrunk.low)
    return Spread(*(max(0.0, share) for share in shares))


def _failure_cost(job: PlannedJob, runs: Sequence[SeedResult], kinds: Sequence[_KindResult]) -> Spread:
    """Return the seconds of training that a failure costs, with a confidence interval that also covers the
    kinds of failure that no run has drawn."""
    struck = [_struck(job, run) for run in runs]
    lost = [max(0.0, 1 - run.effective - run.lost.get(SHRUNK, 0.0)) * run.seconds for run in runs]
    cost = each_costs(lost, struck) if sum(struck) else Spread(0.0, 0.0, 0.0)  # as after a violation at once
    undrawn = [kind for kind in kinds if not any(kind.name in run.kinds for run in runs)]
    more_s = sum(kind.share * (kind.cost_seconds - cost.high) for kind in undrawn)
    return msgspec.structs.replace(cost, high=cost.high + max(0.0, more_s))


def _with_long_term_losses(
    job: PlannedJob, runs: Sequence[SeedResult], emulated: Spread
) -> tuple[Spread, dict[str, float]]:
    """Return the effective training time and the time lost by cause, including causes that are not emulated,
    such as maintenance. Each such cause takes its share of the time that the previous ones have left."""
    struck = sum(_struck(job, run) for run in runs)
    seconds = (struck or 1) * mtbf_seconds(job)
    lost = {name: sum(run.lost[name] * run.seconds for run in runs) / seconds for name in runs[0].lost}
    if job.shrinks:  # With the training time, the shares add up to 1.
        lost[SHRUNK] = max(0.0, 1 - emulated.mean - (sum(lost.values()) - lost[SHRUNK]))
    losses = long_term_losses(job)
    if ROLLBACKS in losses and struck:
        repeated_s = sum(run.rolled_back * run.step_seconds for run in runs)  # These are counted already.
        losses[ROLLBACKS] = max(0.0, losses[ROLLBACKS] - repeated_s / struck / mtbf_seconds(job))
    left = 1.0
    for name, share in losses.items():
        lost[name] = emulated.mean * left * share
        left *= 1 - share
    undrawn_steps = (expected_outages(job) - outages_in_plan(job)) * steps_per_rollback(job)
    least = left * max(0.0, 1 - undrawn_steps * job.model.step_seconds / 86_400 / job.plan.days)
    return Spread(emulated.mean * left, emulated.low * least, emulated.high * left), lost


def _compared(job: PlannedJob, emulated: Spread, lost: dict[str, float]) -> list[System]:
    """Return how this runtime, synchronous training and published FT-HSDP would each spend the job's time.
    Maintenance, evaluation and a lack of spare hosts cost each of them the same share."""
    losses = long_term_losses(job)
    absent = 1 - math.prod(1 - losses.get(name, 0.0) for name in (NO_SPARE, MAINTENANCE, EVALUATION))
    trains = emulated.mean - sum(lost.get(name, 0.0) for name in (ROLLBACKS, INITIAL_WEIGHTS, SEEKING))
    missing = lost[AWAY] + lost.get(SHRUNK, 0.0)
    return [with_commit(job, system) for system in systems(job, trains, missing, absent)]


def _burst_lines(job: PlannedJob, bursts: Sequence[SeedResult]) -> list[str]:
    """Return report lines on how often all replicas are down at once, and on the worst bursts' stalls."""
    found = survey(job)
    if not found.seconds:
        return []
    period = f"In {duration_text(found.seconds)} of this job's failures"
    if not found.worst:
        return [f"{period}, no two replicas are down at once."]
    outages = f"are down at once {found.outages:,} times" if found.outages else "are never down at once"
    lines = [f"{period}, all replicas {outages}. The worst bursts were emulated:"]
    for burst, run in zip(found.worst, bursts, strict=False):
        down = f"{burst.replicas} of {job.layout.replicas} replicas are down"
        stall = duration_text(run.longest_stall_seconds)
        day = burst.end % found.seconds / 86_400  # The log begins again for each part of a larger cluster.
        lines.append(f"on day {day:,.1f}, {down}, and training pauses for {stall}")
    return lines


def _reasons(checks: Sequence[Check]) -> list[str]:
    return [
        f"{label(each.name)}: {each.why}{f'; {each.mend}' if each.mend else ''}"
        for each in checks
        if not each.ok
    ]


def _lost_steps_check(job: PlannedJob, runs: Sequence[SeedResult], bursts: Sequence[SeedResult]) -> Check:
    """Check that rollbacks discard no more steps than the job accepts, both in the emulated runs and in the
    outages of all replicas that are expected during the planned days."""
    lost = max(sum(run.rolled_back for run in runs), *(run.rolled_back for run in bursts), 0)
    why = f"{lost:,} committed steps were lost to rollbacks"
    warning = ""
    if expected := expected_outages(job):
        outages = max(1, round(expected))
        # One rollback loses up to twice the mean. This is the most that is not unlikely.
        at_worst = 2 * (1 - UNLIKELY / expected)
        lost = max(lost, math.ceil(max(outages, at_worst) * steps_per_rollback(job)))
        why = f"about {lost:,} committed steps are lost to {outages:,} rollbacks in {job.plan.days:g} days"
        if outages == 1:
            why = f"a rollback has a chance of over {UNLIKELY:.0%}, and loses about {lost:,} committed steps"
    elif 2 * steps_per_rollback(job) > job.accept.lost_steps:
        warning = _short_log_warning(job, job.layout.replicas)
    if not (lost or warning):
        why += f", and none is expected in {job.plan.days:g} days"
    remedy = "use more replicas, evaluate less" if behind_share(job) else "use more replicas"
    mend = f"{remedy}, save checkpoints more often, or raise accept.lost_steps"
    return at_most("lost steps", lost, job.accept.lost_steps, "steps", why, mend, warning)


def _short_log_warning(job: PlannedJob, replicas: int) -> str:
    if not (count := unlogged_overlaps(job, replicas)):
        return ""
    return (
        f"the log is shorter than the job, and independent failures would take {replicas} replicas down at "
        f"once {count:,.1f} times in the rest: give a longer log, or failures.mtbf in its place"
    )


def _safety_check(
    runs: Sequence[SeedResult], drill: SeedResult, bursts: Sequence[SeedResult], struck: dict[str, SeedResult]
) -> Check:
    wrong = [f"seed {run.seed}: {line}" for run in runs for line in run.failures]
    wrong += [f"drill: {line}" for line in drill.failures]
    wrong += [f"burst {number}: {line}" for number, run in enumerate(bursts, 1) for line in run.failures]
    wrong += [f"after {name}: {line}" for name, run in struck.items() for line in run.failures]
    every = [*runs, drill, *bursts, *struck.values()]
    checked = sum(times for times, _ in _invariants(every).values())
    failures = sum(len(run.history.strikes) for run in every)
    held = f"all invariants held ({checked:,} checks, in runs with {failures:,} injected failures)"
    return at_most("safety", len(wrong), 0, "failures", "; ".join(wrong) or held)


def _effective_check(
    job: PlannedJob, effective: Spread, lost: dict[str, float], runs: Sequence[SeedResult]
) -> Check:
    """Check that the whole confidence interval of the training time lies above the threshold."""
    least = job.accept.effective_training_time
    form = percent_format(effective, least)
    remedies = []
    if effective.low < least <= effective.high:
        remedies.append(_larger_sample(job, len(runs)))
    if effective.mean < least:
        (lever, *_) = _levers(lost)
        remedies.append(f"what helps most: {lever.what} (+{lever.gain:.1%})")
    struck = sum(len(run.history.strikes) for run in runs)
    sample = f"{effective.interval_text(form)}, from {struck:,} failure{'s' * (struck > 1)}"
    why = f"{effective.mean:{form}} ({sample}); required: {least:{form}}"
    return Check(
        TRAINING_TIME, effective.low >= least, effective.low, least, "share", why, "; ".join(remedies)
    )


def _larger_sample(job: PlannedJob, seeds: int) -> str:
    hours = math.ceil(min(MOST_RUN_HOURS, FAILURES_A_SEED * mtbf_seconds(job) / 3600))
    hours = min(hours, int(MOST_RUN_STEPS * job.model.step_seconds / 3600))
    if hours > 4 * job.run.hours:
        return f"more failures may settle it: set run.hours to {hours}"
    return f"more seeds may settle it: set run.seeds to {4 * seeds}"


def _stall_check(job: PlannedJob, runs: Sequence[SeedResult], kinds: Sequence[_KindResult]) -> Check:
    """Check the stalls of ``runs``, and those of all kinds of failure but the unlikely worst."""
    longest = max((run.longest_stall_seconds for run in runs), default=0.0)
    if job.layout.replicas == 1:  # also if a failure is unlikely
        longest = max(longest, away_seconds(job))
    why = f"training paused for at most {longest:,.0f} s"
    if not longest:
        why = "no failure that pauses training is likely"
    limit, days = job.accept.longest_stall_seconds, f"{job.plan.days:g} days"
    warning = ""
    if away_seconds(job) > limit:
        warning = _short_log_warning(job, job.layout.replicas - job.min_replicas + 1)
    expected = 0.0
    for kind in sorted(kinds, key=lambda kind: (-round(kind.stall_seconds, 1), -kind.expected)):
        stall = f"{kind.stall_seconds:,.0f} s after {kind.name}"
        expected += kind.expected
        if kind.stall_seconds <= longest:
            break
        if expected > UNLIKELY:
            longest = kind.stall_seconds
            why = f"training pauses for {stall} (expected {kind.expected:,.2f} times in {days})"
            break
        if kind.stall_seconds > limit:
            warning = warning or f"it would pause for {stall}, but that is unlikely in {days}"
    return at_most(LONGEST_STALL, longest, limit, "s", why, _stall_remedy(job, longest), warning)


def _with_seek(job: PlannedJob, stall: Check) -> Check:
    """Add the longest likely seek for which all replicas wait to the check of the longest ``stall``."""
    seek = seek_at(job, job.planned_steps)
    if not (seek.stalls and seek.seconds and stall.ok):
        return stall
    remedy = "give the stream a state_dict"
    # Failures are spread over the job, so one in the last part of it is unlikely.
    seconds = seek.seconds * (1 - UNLIKELY / max(UNLIKELY, fatal_share(job) * planned_failures(job)))
    if seconds <= 0:
        warning = (
            f"a late failure would add a seek of {duration_text(seek.seconds)}, but is unlikely; {remedy}"
        )
        return msgspec.structs.replace(stall, mend=warning) if seek.seconds > stall.limit else stall
    used = stall.used + seconds
    why = f"training pauses for up to {used:,.0f} s, {seconds:,.0f} s of them to read the stream again"
    return at_most(LONGEST_STALL, used, stall.limit, "s", why, remedy, stall.mend)


def _stall_remedy(job: PlannedJob, seconds: float) -> str:
    if seconds < job.runtime.timeouts.get("close", Timeouts().close):
        return "a shorter runtime.timeouts.chunk finds what hangs sooner"
    left = job.layout.replicas - max((burst.replicas for burst in survey(job).worst), default=0)
    remedy = "use more replicas" + (" or a lower layout.min_replicas" if job.min_replicas > 1 else "")
    if 0 < left < job.min_replicas:
        remedy = f"set layout.min_replicas to {left}, which the worst burst leaves"
    return f"{remedy}, or raise accept.longest_stall"


def _levers(lost: dict[str, float]) -> list[Lever]:
    """Return possible improvements with their estimated gains, largest first.

    Most improvements halve one cause of lost time, such as the restart time. The gain is then half of the
    time lost to that cause, which is accurate as long as failures do not overlap.
    """
    found = [
        Lever("half as many failures", failures_share(lost) / 2),
        Lever("steps that take twice as long, by more accumulation", lost[COMMIT] / 2),
        Lever("restarts that take half as long", lost[AWAY] / 2),
        Lever("twice as many replicas, of half the size", lost[AWAY] / 2),
        Lever("half of timeouts.chunk, for what hangs", lost["detect"] / 2),
        Lever("half as many slow links and GPUs", lost["other"] / 2),
    ]
    for cause, what, share in (
        (SHRUNK, "enough spare hosts that no replica shrinks", 1.0),
        (NO_SPARE, "enough spare hosts that no replica waits", 1.0),
        (SEEKING, "a stream with a state_dict", 1.0),
        (EVALUATION, "half as many evaluations", 0.5),
        (MAINTENANCE, "half as much maintenance", 0.5),
    ):
        if cause in lost:
            found.append(Lever(what, share * lost[cause]))
    return sorted(found, key=lambda lever: -lever.gain)


def _invariants(runs: Sequence[SeedResult]) -> dict[str, tuple[int, int]]:
    found: dict[str, tuple[int, int]] = {}
    for run in runs:
        for name, (checked, violated) in run.checked.items():
            before = found.get(name, (0, 0))
            found[name] = (before[0] + checked, before[1] + violated)
    return found
