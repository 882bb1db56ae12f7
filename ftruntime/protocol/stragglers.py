"""Which replicas are slow, and what plans do about it (docs/operate.md). Safety never depends on it.

stragglers  a slow replica
----------  ---------------------------------------------------------------------------------
ignore      is not measured
name        is named, and waited for
ease        also gets fewer microbatches of a constant batch. If the job is faster without it,
            it sits out: it follows the state as a catcher, and trains a trial step now and then
replace     as ``ease``, but it exits instead of sitting out, so that a spare takes its place
"""

from collections.abc import Collection, Mapping, Sequence
from statistics import median_low
from typing import Final

from .batch import Ranges, microbatch_counts, sample_costs, sample_count
from .config import JobConfig
from .ids import Replica, Step
from .record import Record
from .step_time import DEFAULT

GAIN: Final = 1.05  # how much faster the job must be without a replica
TRIAL_STEPS: Final = 20  # between two trials, for each step's time that a trial costs
EXPLAINED: Final = 0.2  # of a replica's delay, by a rank that is named; only forward passes may show it
LINK_FACTOR: Final = 4.0
MARGIN: Final = 1.5  # on the time that a slow replica is expected to be late


class Stragglers:
    """Finds the slow replicas in ``step``, from the timings in the ``records`` of the live members.

    slowdowns:  for each slow replica, its time for a sample divided by the median replica's. The
                slowdown that a shrunk replica's missing GPUs explain is not counted
    eased:      ``slowdowns`` if the setting is ``ease`` or ``replace``, and otherwise empty
    """

    def __init__(self, config: JobConfig, step: Step, records: Collection[Record]) -> None:
        self._config, self._step = config, step
        self._paces = {r.member.replica: r.pace for r in records if r.pace is not None}
        self._timings = {r: t for r, pace in self._paces.items() if (t := pace.at(step)) is not None}
        self._layouts = {r.member.replica: r.layout for r in records if r.layout is not None}
        expected = sample_costs({}, self._layouts)
        sample_s = {r: t.sample_s / expected.get(r, 1.0) for r, t in self._timings.items()}
        usual_s = max(1e-9, median_low(list(sample_s.values()) or [0.0]))
        limit_s = max(usual_s * config.slow_factor, usual_s + config.slow_seconds / config.samples_per_step)
        self.slowdowns = {r: seconds / usual_s for r, seconds in sample_s.items() if seconds > limit_s}
        self.eased = self.slowdowns if config.stragglers in ("ease", "replace") else {}

    def sitting_out(self, able: Sequence[Replica]) -> list[Replica]:
        """Return the stragglers in ``able`` to leave out for a faster job. At least ``min_replicas`` stay."""
        slow = sorted((r for r in able if r in self.eased), key=lambda r: (-self.eased[r], r))
        most = min(len(slow), len(able) - self._config.min_replicas)
        if most <= 0:
            return []
        costs = [self._cost([r for r in able if r not in slow[:count]]) for count in range(most + 1)]
        return slow[: next(count for count, cost in enumerate(costs) if cost <= GAIN * min(costs))]

    def _cost(self, present: list[Replica]) -> float:
        """Return a number proportional to the job's seconds for a sample, if only ``present`` train."""
        if self._config.batch == "elastic":
            shares = sum(self._layouts[r].speed if r in self._layouts else 1.0 for r in present)
            return max(self.eased.get(r, 1.0) for r in present) / shares
        costs = sample_costs(self.eased, self._layouts)
        counts = microbatch_counts(self._config, present, {}, costs)
        return max(count * costs.get(r, 1.0) for r, count in counts.items())

    def trial_is_due(self, replica: Replica) -> bool:
        return self._step >= self._paces[replica].step + TRIAL_STEPS * max(1.0, self.eased[replica] - 1)

    def lateness_s(self, dealt: Mapping[Replica, Ranges]) -> float:
        """Return the seconds that the fastest contributor should expect to wait for the slowest, with a
        margin, or 0 if the chunk timeout covers that."""
        spread = self._spread_s(dealt)
        return MARGIN * spread if spread > self._config.timeouts.chunk else 0.0

    def measured_lateness_s(self, dealt: Mapping[Replica, Ranges]) -> float:
        """Return ``lateness_s`` among the replicas whose pace is known. One that has just recovered would
        seem to need no time, and make all others look a whole step late."""
        spread = self._spread_s({r: ranges for r, ranges in dealt.items() if r in self._paces})
        return MARGIN * spread if spread > min(self._config.timeouts.chunk, DEFAULT.chunk) else 0.0

    def _spread_s(self, dealt: Mapping[Replica, Ranges]) -> float:
        expected = []
        for replica, ranges in dealt.items():
            pace = self._paces.get(replica)
            # Fewer samples may take no less time: the delay may be one for each step.
            samples = max(sample_count(ranges), pace.median.samples) if pace else 0
            expected.append(samples * pace.median.sample_s if pace else 0.0)
        return max(expected, default=0.0) - min(expected, default=0.0)

    def slow_position(self, replica: Replica) -> int | None:
        """Return the rank that slows ``replica``, or None if its ranks are no more uneven than those of other
        replicas. Some imbalance is normal, because pipeline stages differ."""
        timing = self._timings[replica]
        unusual = timing.imbalance - median_low([t.imbalance for t in self._timings.values()])
        return timing.position if unusual > EXPLAINED * (1 - 1 / self.slowdowns[replica]) else None

    def finding(self, replica: Replica) -> tuple[str, str]:
        """Return two texts: what is slow in ``replica``, and by how much. They are empty if nothing is."""
        if replica in self.slowdowns:
            position = self.slow_position(replica)
            who = f"replica {replica}" if position is None else f"rank {position} of replica {replica}"
            return who, f"computes {self.slowdowns[replica]:.2f} times as long as the median replica"
        if self._has_slow_link(replica):
            link = self._timings[replica].link
            ends = f"rank {link.position} of replica {replica} to rank {link.position} of replica {link.to}"
            return f"the link from {ends}", f"takes {link.seconds:.1f} s for the last chunks of a step"
        return "", ""

    def _has_slow_link(self, replica: Replica) -> bool:
        """Whether the ring link out of ``replica`` is slow while the following link is not. The second test
        is needed because back-pressure makes the links before a slow one look slow too."""
        own = self._timings.get(replica)
        right = None if own is None else self._timings.get(own.link.to)
        if own is None or right is None:
            return False
        return own.link.seconds > max(self._config.slow_seconds, LINK_FACTOR * right.link.seconds)
