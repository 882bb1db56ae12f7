"""What a failure costs on average over seeds, and how sure that is.

How many failures strike a run is chance, and known on average: so runs tell what a failure costs, and the job
file how often one comes. That needs far fewer hours than a mean over runs would (a ratio estimator).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean, stdev

import msgspec

_NORMAL = 1.960
_STUDENT = (12.71, 4.31, 3.19, 2.78, 2.58, 2.45, 2.37, 2.31, 2.27, 2.23)  # 97.5 %, by degrees of freedom
# Few runs say little of how much the costs of failures differ. Until they do, these are taken to differ as
# much as they are large (a standard deviation of one mean), which counts as much as so many runs.
_PRIOR_RUNS = 3


class Spread(msgspec.Struct, frozen=True):
    """``low`` to ``high`` holds the true value in at least 95 of 100 cases."""

    mean: float
    low: float
    high: float

    @property
    def half(self) -> float:
        """How far the interval reaches to each side, where nothing bounds it."""
        return max(self.high - self.mean, self.mean - self.low)


def each_costs(lost: Sequence[float], struck: Sequence[float]) -> Spread:
    """Seconds that a failure costs, from runs that lost ``lost`` seconds to ``struck`` failures."""
    failures, runs = sum(struck), len(lost)
    mean = sum(lost) / failures
    if not mean:
        return Spread(0.0, 0.0, 0.0)
    left = sum((seconds - mean * times) ** 2 for seconds, times in zip(lost, struck, strict=True))
    seen = left / failures / mean**2  # squared, of one failure and in means, as the prior's 1
    variation = (_PRIOR_RUNS + runs * seen) / (_PRIOR_RUNS + runs - 1)
    size = failures / variation
    return Spread(mean, mean * size / _gamma(size, _NORMAL), mean * size / _gamma(size, -_NORMAL))


def _gamma(size: float, normal: float) -> float:
    """The quantile of the gamma distribution of this size that ``normal`` is of the normal distribution, as
    Wilson and Hilferty approximate it: so about are sums of costs distributed, which are never below 0."""
    return size * max(0.1, 1 - 1 / (9 * size) + normal / math.sqrt(9 * size)) ** 3


def mean_share(shares: Sequence[float]) -> Spread:
    """Of a share that does not follow the number of failures in a run. One run gives no interval."""
    mean, runs = fmean(shares), len(shares)
    half = _STUDENT[: runs - 1][-1] * stdev(shares) / math.sqrt(runs) if runs > 1 else 1.0
    return Spread(mean, max(0.0, mean - half), min(1.0, mean + half))


def share_left(cost: Spread, gap_seconds: float) -> Spread:
    """The share of the time that trains, if one failure in ``gap_seconds`` costs ``cost``."""
    low, mean, high = (
        min(1.0, max(0.0, 1.0 - each / gap_seconds)) for each in (cost.high, cost.mean, cost.low)
    )
    return Spread(mean, low, high)
