"""Models failures by component: each GPU, host, link and process fails independently, and is then as new.

Each unit's times between failures are Weibull distributed. With shape 1 (exponential) the failure rate is
constant. Below 1 it is highest when the unit is new or has just failed, and above 1 the unit wears out. A
unit's mean rate follows from its component's number of units and share of the cause table.

The shapes here are this project's choice: the source counts causes and says nothing of times.
"""

import heapq
import math
from collections.abc import Iterator
from random import Random
from typing import NamedTuple

from .causes import CAUSES, Cause, pick
from .shape import RANKS_PER_HOST, JobShape, Rank


class Component(NamedTuple):
    """Describes a kind of part that fails, such as a GPU. A *unit* is one such part.

    ranks:         how many consecutive ranks of a replica share one unit
    causes:        the rows of the cause table that belong to this component
    weibull_shape: the shape of the distribution of a unit's times between failures
    """

    name: str
    ranks: int
    causes: tuple[str, ...]
    weibull_shape: float

    @property
    def rows(self) -> tuple[Cause, ...]:
        return tuple(cause for cause in CAUSES if cause.name in self.causes)

    @property
    def percent(self) -> float:
        """The percentage of all interruptions that this component causes."""
        return sum(row.percent for row in self.rows)

    def units_per_replica(self, shape: JobShape) -> int:
        return -(-shape.ranks_per_replica // self.ranks)


COMPONENTS: tuple[Component, ...] = (
    Component("gpu", 1, ("HBM3 memory", "PCIe device", "faulty GPU compute", "silent data corruption"), 0.8),
    Component("host", RANKS_PER_HOST, ("host maintenance", "kernel", "reboot"), 0.8),
    Component("link", 1, ("network", "NCCL time-out"), 0.7),
    Component("process", 1, ("software", "other"), 1.0),
)


def component_interruptions(
    shape: JobShape, rng: Random, mtbf: float, weibull_shape: float | None
) -> Iterator[tuple[float, Rank, Cause]]:
    """Yield (seconds, failing rank, cause) for ever, in order of time and on average ``mtbf`` apart.

    weibull_shape: one shape for all components; with None, each uses its own
    """
    waiting: list[tuple[float, int, int]] = []  # when the unit of a component fails next
    scales = []
    for number, component in enumerate(COMPONENTS):
        own = component.weibull_shape if weibull_shape is None else weibull_shape
        units = shape.replicas * component.units_per_replica(shape)
        mean = mtbf * units * 100.0 / component.percent
        scales.append((mean / math.gamma(1 + 1 / own), own))
        waiting += ((_first_failure_s(rng, *scales[number]), number, unit) for unit in range(units))
    heapq.heapify(waiting)
    while True:
        now, number, unit = waiting[0]
        component = COMPONENTS[number]
        heapq.heapreplace(waiting, (now + rng.weibullvariate(*scales[number]), number, unit))
        replica, place = divmod(unit, component.units_per_replica(shape))
        yield now, (replica, place * component.ranks), pick(rng, component.rows)


def _first_failure_s(rng: Random, scale_s: float, weibull_shape: float) -> float:
    """Draw the time until a unit next fails, in a cluster that has long been in service.

    If all units began as new, shapes below 1 would give many times the stated rate for weeks.
    """
    if weibull_shape == 1:  # the unit's age does not matter
        return rng.weibullvariate(scale_s, 1)
    # The job begins at a random point between two failures, and a longer gap is likelier to hold that point.
    gap_s = scale_s * math.pow(rng.gammavariate(1 + 1 / weibull_shape, 1), 1 / weibull_shape)
    return rng.random() * gap_s
