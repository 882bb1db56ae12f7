"""Estimates the mean cost of a failure from runs with several seeds, with a confidence interval.

Averaging the runs' lost time would be noisy, because the number of failures in a run is random. But the job
file gives the failure rate. So the runs only have to estimate the cost per failure, which is then multiplied
by that rate. This ratio estimator needs far fewer emulated hours.
"""

import math
from collections.abc import Sequence
from statistics import fmean, stdev

import msgspec

_NORMAL = 1.960
_STUDENT = (12.71, 4.31, 3.19, 2.78, 2.58, 2.45, 2.37, 2.31, 2.27, 2.23)  # 97.5 %, by degrees of freedom
# Few runs estimate the variance of costs poorly, so a prior is added: a coefficient of variation of 1, with
# the weight of this many runs.
_PRIOR_RUNS = 3


class Spread(msgspec.Struct, frozen=True):
    """A mean, and a confidence interval of at least 95 %."""

    mean: float
    low: float
    high: float

    def interval_text(self, form: str) -> str:
        return f"95% CI {self.low:{form}} to {self.high:{form}}"


def percent_format(share: Spread, threshold: float) -> str:
    """Return a format with enough digits to tell ``threshold`` from the ends of the interval, and the mean
    from 100 %."""
    ends = {share.low, share.high} - {threshold}
    for digits in range(1 if share.mean < 0.9995 else 2 if share.mean < 0.99995 else 3, 15):
        form = f".{digits}%"
        if all(format(end, form) != format(threshold, form) for end in ends):
            break
    return form


def each_costs(lost: Sequence[float], struck: Sequence[float]) -> Spread:
    """Estimate the seconds that one failure costs. Run i lost ``lost[i]`` s to ``struck[i]`` failures."""
    failures, runs = sum(struck), len(lost)
    mean = sum(lost) / failures
    if not mean:
        return Spread(0.0, 0.0, 0.0)
    left = sum((seconds - mean * times) ** 2 for seconds, times in zip(lost, struck, strict=True))
    seen = left / failures / mean**2  # squared coefficient of variation of one failure's cost
    variation = (_PRIOR_RUNS + runs * seen) / (_PRIOR_RUNS + runs - 1)
    size = failures / variation
    return Spread(mean, mean * size / _gamma(size, _NORMAL), mean * size / _gamma(size, -_NORMAL))


def _gamma(size: float, normal: float) -> float:
    """Return the quantile of the gamma distribution of shape ``size`` that corresponds to the normal quantile
    ``normal`` (Wilson-Hilferty). Sums of non-negative costs are roughly gamma distributed."""
    return size * max(0.1, 1 - 1 / (9 * size) + normal / math.sqrt(9 * size)) ** 3


def mean_share(shares: Sequence[float]) -> Spread:
    """Return the mean of ``shares``, one from each run, with its confidence interval.

    Use this for a share of time that does not depend on the number of failures in a run. With only one run,
    the interval is the whole range from 0 to 1.
    """
    mean, runs = fmean(shares), len(shares)
    half = _STUDENT[: runs - 1][-1] * stdev(shares) / math.sqrt(runs) if runs > 1 else 1.0
    return Spread(mean, max(0.0, mean - half), min(1.0, mean + half))


def share_left(cost: Spread, gap_seconds: float) -> Spread:
    """Return the share of time that trains, if a failure every ``gap_seconds`` costs ``cost`` seconds."""
    low, mean, high = (
        min(1.0, max(0.0, 1.0 - each / gap_seconds)) for each in (cost.high, cost.mean, cost.low)
    )
    return Spread(mean, low, high)
