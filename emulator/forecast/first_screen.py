"""Words the first screen of an answer, for the terminal and the page: what a decision needs, and no more."""

from collections.abc import Iterator
from datetime import date, timedelta
from typing import Final

from ._commit import computing_days
from ._sooner import LONGEST_DAYS
from .answer import Answer, applies
from .job import PlannedJob
from .labels import label
from .outlook import LATE_DAY, LateFailure, Mover, Outlook
from .plan import Plan
from .record import days_text, duration_text
from .spread import percent_format

DOES_NOT_PAY: Final = "Does not pay"
MANY_ROLLBACKS: Final = 3  # With more, their number says more than their chance.
LEAST_CHANCE: Final = 1e-4


def headline(found: Answer) -> str:
    """Return the opening sentence of the validation report."""
    job = found.job
    what = f"{job.cluster.gpus:,} GPUs, {job.layout.replicas} replicas of {job.ranks_per_replica:,}"
    what += f", min_replicas {job.min_replicas}"
    if job.layout.replicas == 1:
        what = f"{job.cluster.gpus:,} GPUs, one replica of {job.ranks_per_replica:,}"
    if found.effective is None:
        return f"{what}: nothing was emulated, since the job does not fit its machines or their failures"
    share, least = found.effective, job.accept.effective_training_time
    form = percent_format(share, least)
    trains = f"goodput {share.mean:{form}} ({share.interval_text(form)})"
    if not found.go and share.low < least <= share.high:
        return f"{what}: the sample is too small to tell whether {least:{form}} is reached; {trains}"
    return f"{what}: {trains}"


def decision(found: Answer, today: date) -> list[tuple[str, str]]:
    """Return (label, text) for each fact behind a decision. A label may have several."""
    job, plan, outlook = found.job, found.plan, found.outlook
    checks = [*found.capacity, *found.acceptance]
    rows = [("Failed check", f"{label(each.name)}: {each.why}") for each in checks if not each.ok]
    if found.sooner:
        rows.append((DOES_NOT_PAY, found.sooner.text))
    if plan and outlook and found.effective:
        late = outlook.late_failure
        rows += [
            ("Days", _length_text(job, plan, found.effective.low)),
            ("Cost", _cost_text(job, plan)),
            ("Chance of losing steps", _chance_text(job, outlook)),
            (f"A failure {'on day 20' if late.day == LATE_DAY else 'at the end'}", _late_text(job, late)),
            *(("Depends most on", _mover_text(mover, plan)) for mover in outlook.movers),
        ]
    if found.more_replicas:
        rows.append(("More replicas", found.more_replicas))
    return [
        *rows,
        *(("What to do", text) for text in dict.fromkeys(_advice(found))),
        *(("Warning", f"{label(each.name)}: {each.mend}") for each in checks if each.ok and each.mend),
        *(("Warning", text) for text in job.seen.warnings),
        ("Threshold", _threshold_text(job)),
        ("Date", f"{today}, by fthsdp {found.version}"),
    ]


def _advice(found: Answer) -> Iterator[str]:
    yield from (each.mend for each in (*found.capacity, *found.acceptance) if not each.ok and each.mend)
    if found.sooner:
        yield f"{'' if found.go else 'or do without a Trainer. '}{found.sooner.remedy}"
    elif found.go and found.plan and found.outlook:
        days = duration_text(86_400 * found.plan.bills[-1].days)
        yield f"Reserve {found.plan.paid_gpus:,} GPUs, spares included, for {days}."
        unsure = (each.assumption for each in found.outlook.movers)
        if first := next((a for a in unsure if a.key and a.source.kind in ("default", "predicted")), None):
            yield f"Before that, measure the {first.name}, and give it as {first.key}."


def _threshold_text(job: PlannedJob) -> str:
    accept = job.accept
    limits = [f"goodput of at least {accept.effective_training_time:.1%}"]
    if applies(job, "longest_stall_seconds"):
        limits.append(f"no stall over {accept.longest_stall_seconds:,g} s")
    if applies(job, "lost_steps"):
        limits.append(
            f"at most {accept.lost_steps:,} lost steps" if accept.lost_steps else "no likely rollback"
        )
    return ", ".join(limits)


def _length_text(job: PlannedJob, plan: Plan, least_goodput: float) -> str:
    days = plan.bills[-1].days
    if days > LONGEST_DAYS:
        return "the job would never finish"
    start = job.plan.start
    dates = f", from {start} to {start + timedelta(days=days)}" if start and start.year < 9000 else ""
    most = computing_days(job) / max(least_goodput, 1e-6)
    bound = f" (95% CI: at most {days_text(most)})" if most <= LONGEST_DAYS else ""
    source = job.source_of("plan.days")
    origin = {"default": " (a default; set plan.days)", "predicted": f" ({source.note})"}.get(source.kind, "")
    planned = f"{plan.days:g} days without failures or pauses"
    return f"{days_text(days)}{bound} for what takes {planned}{origin}{dates}"


def _cost_text(job: PlannedJob, plan: Plan) -> str:
    bill, prices = plan.bills[-1], job.plan
    gpus = f"{24 * bill.days * plan.paid_gpus:,.0f} GPU-hours ({plan.paid_gpus:,} GPUs with spares)"
    size = f"{plan.storage_tb:,.1f} TB" if plan.storage_tb >= 1 else f"{1000 * plan.storage_tb:.3g} GB"
    storage = f"{size} of checkpoints" if plan.storage_tb else "no checkpoints"
    if bill.cost is None:
        return f"{gpus} and {storage}; set plan.gpu_hour_price to get a price"
    if plan.storage_tb:
        price = prices.storage_price
        storage += f" at {price:g} per TB and month" if price else " without a price"
    gpus += f" at {prices.gpu_hour_price:g} per GPU-hour"
    return f"{bill.cost:,.0f} in your currency for {gpus}, and {storage}"


def _chance_text(job: PlannedJob, outlook: Outlook) -> str:
    chance, steps = outlook.loss_chance, outlook.rollback_steps
    loses = f"repeats about {steps:,.0f} steps ({duration_text(steps * job.model.step_seconds)})"
    if outlook.rollbacks >= MANY_ROLLBACKS:
        text = f"almost certain: about {outlook.rollbacks:,.0f} rollbacks, each of which {loses}"
    else:
        said = f"{100 * chance:.2g}%" if chance >= LEAST_CHANCE else f"under {LEAST_CHANCE:.2%}"
        text = f"{said} for a rollback, which {loses}"
    if outlook.behind_share:
        text += f"; the replica that evaluates is no backup for {outlook.behind_share:.1%} of the time"
    return text


def _late_text(job: PlannedJob, late: LateFailure) -> str:
    gpu_hours = late.lost_seconds / 3600 * job.layout.replicas * job.ranks_per_replica
    text = f"costs {duration_text(late.lost_seconds)} of training, or {gpu_hours:,.0f} GPU-hours"
    if not late.seek_seconds:
        return f"{text}, as on the first day"
    others = "all replicas wait" if late.seek_stalls else "the others train"
    seek = f"the stream has no state, so a restart reads past {late.seek_steps:,} steps"
    return f"{text}; {seek}, for {duration_text(late.seek_seconds)}, while {others}"


def _mover_text(mover: Mover, plan: Plan) -> str:
    figure = mover.assumption
    longer = duration_text(86_400 * (mover.days - plan.bills[-1].days))
    effect = f"the job takes {longer} longer, with a goodput of {mover.goodput:.1%}"
    return f"{figure.name}, {figure.value} ({label(figure.source.kind)}): if {mover.worse}, {effect}"
