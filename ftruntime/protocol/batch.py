"""Which contributor trains which samples of a step (docs/train.md).

    batch      samples of a step                     when a replica is missing
    ---------  ------------------------------------  -----------------------------------------
    elastic    ``samples_per_step`` per contributor  the step is smaller; its streams wait
    constant   those of a step with all replicas     the others share its microbatches

When a step with a constant batch is retried, survivors keep their samples, so their gradients stay valid. In
both modes a replica that has lost GPUs gets fewer samples, so that it takes no longer than the others.
"""

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeAlias

from .config import JobConfig
from .ids import Replica, Step
from .ledger import Ledger, SampleRange, assign, shorten
from .shrink import ShrunkLayout

Ranges: TypeAlias = tuple[SampleRange, ...]


def sample_count(ranges: Iterable[SampleRange]) -> int:
    return sum(r.count for r in ranges)


def deal(
    config: JobConfig,
    ledger: Ledger,
    contributors: Sequence[Replica],
    kept: Mapping[Replica, Ranges] | None = None,
    slowdowns: Mapping[Replica, float] | None = None,
    layouts: Mapping[Replica, ShrunkLayout] | None = None,
    readers: Mapping[Replica, Collection[int]] | None = None,
) -> dict[Replica, Ranges]:
    """Return the samples that each contributor trains in the step that starts at ``ledger``.

    kept:       each contributor's samples in the last attempt at this step. A contributor that is new in
                this attempt is missing from the result if no microbatch is left for it
    slowdowns:  each slow replica's time per sample, as a multiple of the usual time
    layouts:    the layouts of the contributors that lack GPUs
    readers:    as in ``assign``. A constant batch needs all streams, whoever has to seek for them
    """
    layouts = layouts or {}
    owners = range(config.replicas) if config.batch == "constant" else contributors
    readers = readers if config.batch == "elastic" else None
    own = assign(ledger, owners, config.replicas, config.samples_per_step, config.max_stream_lag, readers)
    if config.stream_ends:
        own = _unfinished_first(config, ledger, own)
    if config.batch == "elastic":
        shares = {replica: layout.samples(config) for replica, layout in layouts.items()}
        return shorten(ledger, own, shares, config.max_stream_lag) if shares else own
    present, size = sorted(contributors), config.microbatch
    dealt = {r: kept[r] for r in present if r in kept} if kept else {}
    done = {r: sample_count(ranges) // size for r, ranges in dealt.items()}
    counts = microbatch_counts(config, present, done, sample_costs(slowdowns or {}, layouts))
    if not dealt:  # its own stream first, which its loader has read ahead
        dealt = {r: _take(list(own[r]), min(counts[r] * size, config.samples_per_step)) for r in present}
    free = _undealt(own.values(), dealt.values())
    for replica in present:
        before = dealt.get(replica, ())
        dealt[replica] = before + _take(free, counts[replica] * size - sample_count(before))
    return {replica: dealt[replica] for replica in present if dealt[replica]}


def microbatch_counts(
    config: JobConfig,
    present: Sequence[Replica],
    done: Mapping[Replica, int],
    slowdowns: Mapping[Replica, float],
) -> dict[Replica, int]:
    """Return how many microbatches of a constant batch each replica gets, so that the last finishes as early
    as possible. No replica gets fewer than its count in ``done``, which is from the step's last attempt."""
    total = config.replicas * config.samples_per_step // config.microbatch
    cost = {r: slowdowns.get(r, 1.0) for r in present}
    if done:
        counts = {r: done.get(r, 0) for r in present}
    else:
        level = (total - len(present)) / sum(1 / each for each in cost.values())
        counts = {r: max(1, int(level / cost[r])) for r in present}
    # A replica that joins a retry starts when the survivors may have finished. It gets the first microbatch.
    elapsed = min(done.values(), default=0)

    def finish(replica: Replica) -> tuple[float, Replica]:
        start = 0 if replica in done else elapsed
        return start + (counts[replica] + 1) * cost[replica] if counts[replica] else 0.0, replica

    queue = sorted(finish(replica) for replica in present)
    for _ in range(total - sum(counts.values())):
        replica = queue[0][1]
        counts[replica] += 1
        heapq.heapreplace(queue, finish(replica))
    return counts


def sample_costs(
    slowdowns: Mapping[Replica, float], layouts: Mapping[Replica, ShrunkLayout]
) -> dict[Replica, float]:
    """Return the time per sample of each replica that is slow or lacks GPUs, relative to a healthy one."""
    return {**slowdowns, **{r: slowdowns.get(r, 1.0) / layout.speed for r, layout in layouts.items()}}


def stretch(
    config: JobConfig, dealt: Mapping[Replica, Ranges], layouts: Mapping[Replica, ShrunkLayout]
) -> float:
    """Return the slowest replica's time for its ``dealt`` samples, as a multiple (at least 1) of a normal
    step's time. Timeouts are scaled by this factor."""
    costs = sample_costs({}, layouts)
    longest = max((sample_count(ranges) * costs.get(r, 1.0) for r, ranges in dealt.items()), default=0.0)
    return max(1.0, longest / config.samples_per_step)


def passes(config: JobConfig, step: Step) -> float:
    """Return a replica's work in ``step`` as a multiple of the usual, counting the computations that are
    repeated to detect faulty GPUs. Timeouts grow by this factor."""
    recomputes = config.recompute_every > 0 and step % config.recompute_every == 0
    return 1 + config.duplicates(step) + recomputes * config.microbatch / config.samples_per_step


def _unfinished_first(config: JobConfig, ledger: Ledger, own: dict[Replica, Ranges]) -> dict[Replica, Ranges]:
    """Return the sample assignment ``own``, after moving each replica whose data stream is exhausted to an
    unassigned stream that still has samples, if there is one."""
    left = [end - cursor for cursor, end in zip(ledger, config.stream_ends, strict=True)]
    taken = {ranges[0].stream for ranges in own.values()}
    waiting = sorted((-left[s], s) for s in range(len(ledger)) if left[s] > 0 and s not in taken)
    idle = [replica for replica, ranges in own.items() if left[ranges[0].stream] <= 0]
    dealt = dict(own)
    for replica, (_, stream) in zip(idle, waiting, strict=False):
        dealt[replica] = (SampleRange(stream, ledger[stream], config.samples_per_step),)
    return dealt


def _undealt(step: Iterable[Ranges], dealt: Iterable[Ranges]) -> list[SampleRange]:
    """Return the sample ranges of ``step`` that are not in ``dealt``, as a stack with the first on top."""
    taken: dict[int, list[SampleRange]] = {}
    for part in sorted(r for ranges in dealt for r in ranges):
        taken.setdefault(part.stream, []).append(part)
    free = []
    for whole in (r for ranges in step for r in ranges):
        start = whole.start
        for part in taken.get(whole.stream, []):
            free.append(SampleRange(whole.stream, start, part.start - start))
            start = part.start + part.count
        free.append(SampleRange(whole.stream, start, whole.start + whole.count - start))
    return [r for r in reversed(free) if r.count]


def _take(free: list[SampleRange], samples: int) -> Ranges:
    """Remove this number of ``samples`` from the stack ``free``, and return their ranges."""
    taken = []
    while samples:
        whole = free.pop()
        count = min(samples, whole.count)
        taken.append(SampleRange(whole.stream, whole.start, count))
        if count < whole.count:
            free.append(SampleRange(whole.stream, whole.start + count, whole.count - count))
        samples -= count
    return tuple(taken)
