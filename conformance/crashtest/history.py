"""Reconstructs from a run's log the sequence of training steps that led to its final state.

A Trainer logs an id of the state before and after each update, so its steps form a tree in which each
rollback starts a branch. Other jobs log no ids. Their resume point is found by matching the weights of the
restarted process with a step of the fault-free run, or of the same run.
"""

import math
import struct
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, reduce
from typing import NamedTuple, TypeAlias

from .records import SKETCH, Attempt, Batch, Computed, Configured, Range, Record, Summary, Update, Wrote

Rows: TypeAlias = list[int]  # the digests of the samples in one microbatch


class Whole(NamedTuple):
    """Summarises a tensor over all ranks of a replica: its shards' digests, and its random projections.

    shown:  each rank's value as text, if the value is short
    exact:  whether the value is one that rounding cannot change, such as a count
    """

    digests: tuple[int, ...]
    sketch: tuple[float, ...]
    shown: tuple[str, ...] = ()
    exact: bool = False

    @property
    def norm(self) -> float:
        return math.hypot(*self.sketch) / math.sqrt(SKETCH)

    def distance(self, other: Whole) -> float:
        """Estimate the Euclidean distance. It is infinite if the tensors differ and one is not finite."""
        if self.digests == other.digests:
            return 0.0
        if self.exact and other.exact:
            # One script may have more ranks than another.
            same = len(self.digests) != len(other.digests) and set(self.digests) == set(other.digests)
            return 0.0 if same else math.inf
        distance = math.dist(self.sketch, other.sketch) / math.sqrt(SKETCH)
        both_spoilt = not (math.isfinite(self.norm) or math.isfinite(other.norm))
        return distance if math.isfinite(distance) else 0.0 if both_spoilt else math.inf


ZERO = Whole((), (0.0,) * SKETCH)


class View:
    """One update as the ranks of one replica saw it. ``updates`` has their records, by position."""

    def __init__(self) -> None:
        self.updates: dict[int, Update] = {}
        self._tensors: dict[str, dict[str, Whole]] = {}

    def add(self, update: Update) -> None:
        """Add a rank's record, or merge that of a further optimizer into it."""
        first = self.updates.setdefault(update.position, update)
        for kept, further in ((first, update), (first.after, update.after)):
            for part in ("weights", "optimizer", "gradients", "rates") if kept and further else ():
                for name, value in getattr(further, part).items():
                    getattr(kept, part).setdefault(name, value)
        self._tensors.clear()

    @property
    def first(self) -> Update:
        return self.updates[min(self.updates)]

    @property
    def is_complete(self) -> bool:
        return len(self.updates) == self.first.world

    @property
    def rates(self) -> dict[str, dict[str, float]]:
        return {name: rates for _, each in sorted(self.updates.items()) for name, rates in each.rates.items()}

    @cached_property
    def after(self) -> View:
        """The state in which the update has left the replica."""
        view = View()
        view.updates = {position: each.after for position, each in self.updates.items() if each.after}
        return view

    def tensors(self, part: str) -> dict[str, Whole]:
        """Return summaries, merged over all ranks, of the tensors in one category, such as ``weights``."""
        if part not in self._tensors:
            shards = defaultdict(list)
            for _, update in sorted(self.updates.items()):
                for name, summary in getattr(update, part).items():
                    shards[name].append(summary)
            self._tensors[part] = {name: whole_of(found) for name, found in shards.items()}
        return self._tensors[part]


def whole_of(shards: list[Summary]) -> Whole:
    sketches = [struct.unpack(f"{SKETCH}d", bytes.fromhex(shard.sketch)) for shard in shards]
    return Whole(
        digests=tuple(shard.digest for shard in shards),
        sketch=tuple(sum(column) / len(shards) for column in zip(*sketches, strict=True)),
        shown=tuple(shard.shown for shard in shards),
        exact=all(shard.exact for shard in shards),
    )


class Tried(NamedTuple):
    """Holds one rank's attempt at a step, with its batches and the gradient buckets that they produced."""

    attempt: Attempt
    batches: list[Batch]
    buckets: list[Whole]


@dataclass(eq=False)
class Step:
    """One update of the whole job. ``number`` is the number of updates before it.

    place:    the index of the step's first record in the log
    views:    the step as each replica saw it, by the id of the replica's start (``Record.start``)
    trained:  the microbatches of all ranks; empty if they were not observed
    shares:   maps the ledger ranges assigned to each replica to the samples that were trained for them
    rows_by_start: for a job without a ledger, the samples that each start of a replica contributed
    addends:  the attempts whose gradients were summed in this step
    """

    number: int
    place: int
    parent: Step | None = None
    views: dict[str, View] = field(default_factory=lambda: defaultdict(View))
    trained: list[Batch] = field(default_factory=list)
    shares: dict[tuple[Range, ...], list[Rows]] = field(default_factory=dict)
    rows_by_start: dict[str, Rows] = field(default_factory=lambda: defaultdict(list))
    addends: list[Tried] = field(default_factory=list)

    @cached_property
    def view(self) -> View:
        """This step as the first replica with records from all its ranks saw it. If no replica has them all,
        the first replica is used."""
        return max(self.views.values(), key=lambda view: view.is_complete)

    def view_of(self, replica: int) -> View:
        """Return this step as ``replica`` logged it, or an empty ``View`` unless all its ranks applied it."""
        own = (view for view in self.views.values() if view.is_complete and view.first.replica == replica)
        return next(own, View())

    @property
    def batches(self) -> list[Rows]:
        return [batch.rows for batch in self.trained]

    @cached_property
    def samples(self) -> Counter[int]:
        """Count how often this step trains each sample.

        All ranks of a tensor-parallel group record the same microbatch, which is counted only once. Otherwise
        the counts would change when a replica shrinks and has fewer such ranks.
        """
        by_position: dict[int, Counter[tuple[int, ...]]] = defaultdict(Counter)
        for batch in self.trained:
            by_position[batch.position][(batch.replica, *batch.rows)] += 1
        distinct = reduce(Counter.__or__, by_position.values(), Counter[tuple[int, ...]]())
        return Counter(row for _, *rows in distinct.elements() for row in rows)

    @property
    def submission(self) -> int:
        return self.view.first.submission

    @property
    def is_resumed(self) -> bool:
        """Whether this step ran in a resumed process: one that has applied fewer updates than the job."""
        return self.number > self.view.first.index

    def path(self) -> list[Step]:
        """Return the steps that lead to this one, and this one."""
        steps = [self]
        while (parent := steps[-1].parent) is not None:
            steps.append(parent)
        return steps[::-1]


@dataclass
class History:
    """Holds the steps of one run.

    steps:      those that lead to the final state
    all_steps:  also those that were lost, in the log's order
    trainer:    the settings of the job's Trainer, if it has one
    """

    steps: list[Step]
    all_steps: list[Step]
    trainer: Configured | None

    @property
    def is_elastic(self) -> bool:
        """Whether a library such as torchft manages the job, so that a step's replicas vary between runs."""
        return any(step.view.first.elastic for step in self.steps)


def history_of(records: Sequence[Record], undisturbed: History | None = None) -> History:
    """Build a run's history from its records. If the job does not number its steps, ``undisturbed`` is needed
    to tell where a restarted process has resumed; without it, the process counts from step 0."""
    trainer = next((record for record in records if isinstance(record, Configured)), None)
    steps = _collect(records)
    first_numbers: dict[str, int] = {}
    by_lineage: dict[str, Step] = {}
    latest: dict[int, Step] = {}
    for step in steps:
        update = step.view.first
        if update.step < 0:  # the job does not number its steps
            if update.start not in first_numbers:
                limit = max(latest, default=-1) + 2  # an update may have been applied and not recorded
                candidates = [*undisturbed.steps[: limit + 1], *latest.values()] if undisturbed else []
                first_numbers[update.start] = _closest(step, candidates)
            step.number = first_numbers[update.start] + update.index
        # Without lineages the parent is the latest step before it. A kill may have cut off the record of one.
        step.parent = (
            by_lineage.get(update.base) or latest.get(step.number - 1) or latest.get(step.number - 2)
        )
        latest[step.number] = step
        if update.lineage:
            by_lineage[update.lineage] = step
    return History(steps[-1].path() if steps else [], steps, trainer)


def has_regular_groups(records: Sequence[Record]) -> bool:
    """Return whether the steps of a job's optimizers can be grouped into updates reliably.

    They can if the same optimizers step in every update, and no save falls between their steps. Otherwise a
    restarted process would group the optimizers' steps differently from the undisturbed job.
    """
    groups: dict[tuple[int, int], list[int]] = defaultdict(list)
    saved: set[tuple[int, int]] = set()
    for record in records:
        if isinstance(record, Update):
            if (record.pid, record.index) in saved:
                return False
            groups[record.pid, record.index] += record.optimizers
        elif isinstance(record, Wrote) and not record.thread:
            saved.add((record.pid, record.index))
    whole = {tuple(group) for (pid, index), group in groups.items() if (pid, index + 1) in groups}
    return len(whole) < 2 or all(len(group) < 2 for group in whole)


def _collect(records: Sequence[Record]) -> list[Step]:
    """Group the records of updates into steps, each with its microbatches."""
    steps: dict[object, Step] = {}
    pending: dict[int, list[Batch]] = defaultdict(list)  # by process, since its last attempt or update
    attempts: dict[tuple[str, int], list[Tried]] = defaultdict(list)
    by_number: dict[tuple[int, int], Tried] = {}  # by process and attempt
    for place, record in enumerate(records):
        if isinstance(record, Batch):
            pending[record.pid].append(record)
        elif isinstance(record, Attempt):
            pending[record.pid] = []
            tried = by_number[record.pid, record.number] = Tried(record, pending[record.pid], [])
            attempts[record.base, record.replica].append(tried)
        elif isinstance(record, Computed):
            by_number[record.pid, record.attempt].buckets[:] = [whole_of([each]) for each in record.buckets]
        elif isinstance(record, Update):
            key = record.lineage or (record.start, record.index)
            if key not in steps:
                steps[key] = Step(record.step, place)
                _add_shares(steps[key], {r: attempts[record.base, r] for r in record.shares}, record)
            steps[key].views[record.start].add(record)
            if not record.shares:
                batches = _microbatches(pending.pop(record.pid, []))
                steps[key].trained += batches
                steps[key].rows_by_start[record.start] += [row for batch in batches for row in batch.rows]
    return [step for step in steps.values() if step.view.is_complete or step.number >= 0]


def _add_shares(step: Step, attempts: dict[int, list[Tried]], update: Update) -> None:
    """Record in ``step`` which gradient computations (``attempts``) and microbatches went into ``update``.
    For each rank, these are the latest attempts that together cover the samples assigned to its replica."""
    for replica, ranges in update.shares.items():
        own = [
            each for each in attempts[replica] if each.attempt.start == attempts[replica][-1].attempt.start
        ]
        missing = {each.attempt.pid: places(ranges) for each in own}
        step.shares[ranges] = []
        for tried in reversed(own):
            attempt = tried.attempt
            if places(attempt.ranges) <= missing[attempt.pid]:
                missing[attempt.pid] -= places(attempt.ranges)
                batches = _microbatches(tried.batches)
                step.trained += batches
                step.shares[ranges] += [batch.rows for batch in batches]
                step.addends.append(tried)
        if ranges and (not own or any(missing.values())):
            step.shares.clear()
            step.trained.clear()
            step.addends.clear()
            return


def samples_of(steps: Iterable[Step]) -> Counter[int]:
    """Count how often ``steps`` train each sample."""
    return Counter(row for step in steps for row in step.samples.elements())


def places(ranges: Iterable[Range]) -> set[tuple[int, int]]:
    """Expand (stream, start, count) ranges of samples into a set of (stream, index) pairs."""
    return {(stream, index) for stream, start, count in ranges for index in range(start, start + count)}


def _microbatches(batches: list[Batch]) -> list[Batch]:
    """Return those of the forward calls ``batches`` whose inputs are microbatches.

    Several modules may have been called for one backward pass. Only the calls of the module that ran first
    are kept, because the inputs of later modules are not samples.
    """
    ordered = sorted(batches, key=lambda batch: batch.call)
    first = {batch.backward: batch.module for batch in reversed(ordered)}
    return [batch for batch in ordered if batch.module == first[batch.backward]]


def _closest(step: Step, candidates: Sequence[Step]) -> int:
    """Return the number of the candidate step whose weights are closest to those of ``step``. A learning rate
    of 0 leaves weights unchanged, so the optimizer state and then the samples break a tie."""

    def distance(other: Step, part: str) -> float:
        theirs = other.view.tensors(part)
        return sum(mine.distance(theirs.get(name, ZERO)) for name, mine in step.view.tensors(part).items())

    def key(other: Step) -> tuple[float, float, bool]:
        return distance(other, "weights"), distance(other, "optimizer"), other.samples != step.samples

    return min(candidates, key=key).number if candidates else 0
