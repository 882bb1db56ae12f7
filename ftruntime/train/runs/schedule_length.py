"""Refuses a schedule of the learning rate that ends before its job does.

Past its end, OneCycleLR raises, a cosine rises again, and a linear decay gives 0 or less. ``until`` may be
only a bound for a job that stops itself, and a cosine may be meant to cycle. So a schedule counts as too
short only if it was evidently sized for this job.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from torch.optim import lr_scheduler

from ftruntime.protocol.config import JobConfig
from ftruntime.train.membership.failure_report import job_refusal
from ftruntime.train.state.optimizers import plain_rates

_UNBOUNDED: Final = 1000  # an ``until`` of so many times a schedule's length stands for no end
_IDLE_BOUND: Final = 16  # the same for one that ends with the rate 0, after which a script may mean to stop


def last_step(config: JobConfig, until: int) -> int:
    """Return the step at which a run ends if no replica is away."""
    if not config.stream_ends:
        return until
    ledger = config.origin.ledger or (0,) * len(config.stream_ends)
    left = sum(max(end - at, 0) for end, at in zip(config.stream_ends, ledger, strict=True))
    end = config.origin.step - -left // (config.replicas * config.samples_per_step)
    return min(end, until or end)


def refuse_short_schedule(
    schedulers: Iterable[Any], rate: Callable[[int], Any] | None, first: int, end: int
) -> None:
    """Raise MisfitError if the ``schedulers``, or the function ``rate``, do not last from step ``first`` to
    ``end``."""
    found = [why for one in schedulers for why in _faults(one, getattr(one, "last_epoch", 0) + end - first)]
    if rate is not None and _has_run_out(rate, end):
        found.append("the function for lr= gives no positive rate at its end")
    if found and first < end:
        raise job_refusal(
            f"the job has {end} steps, but {found[0]}: size the schedule by "
            "job_size(loader, accumulation, epochs=epochs).steps, or by until"
        )


def _faults(scheduler: Any, steps: int) -> Iterator[str]:
    """Yield why ``scheduler`` does not suffice for so many ``steps`` from its beginning."""
    name = type(scheduler).__name__
    match scheduler:
        case lr_scheduler.OneCycleLR(total_steps=length) if length < steps < _UNBOUNDED * length:
            yield f"{name} fails {steps - length} before that"
        case lr_scheduler.CosineAnnealingLR(T_max=length) if length + 1 < steps < 2 * length:
            yield f"{name} rises again in the last {steps - length}"
        case (
            lr_scheduler.PolynomialLR(total_iters=length)
            | lr_scheduler.LinearLR(total_iters=length, end_factor=0)
        ) if length + 1 < steps < _IDLE_BOUND * length:
            yield f"{name} gives the rate 0 in the last {steps - length}"
        case lr_scheduler.LambdaLR() if all(_has_run_out(one, steps) for one in scheduler.lr_lambdas):
            yield f"{name} gives no positive rate at its end"
        case lr_scheduler.SequentialLR():
            yield from _faults(scheduler._schedulers[-1], steps - max(scheduler._milestones, default=0))
        case lr_scheduler.ChainedScheduler():
            for inner in scheduler._schedulers:
                yield from _faults(inner, steps)


def _has_run_out(rate: Callable[[int], Any], steps: int) -> bool:
    """Return whether ``rate`` trains early in so many ``steps``, and not in the last two."""

    def trains(step: int) -> bool:
        try:
            rates = plain_rates(rate(step))
        except IndexError:  # a table of rates
            return False
        return bool(max(rates if isinstance(rates, list) else [rates]) > 0)

    with suppress(Exception):  # the step that needs the rate reports it
        has_ended = steps > 2 and not (trains(steps - 2) or trains(steps - 1))
        return has_ended and (trains(steps // 2) or trains(steps // _IDLE_BOUND + 1))
    return False
