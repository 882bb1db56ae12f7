"""Checks which samples a job has trained, against the script's own loader or the rules of the manual.

The plain loop trains whatever the job was seen to train, and a run with faults is compared with one without.
Neither would notice an order that is wrong in every run.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, cycle, islice
from typing import Any, Final

from ftruntime.train import Sharded

from . import parts
from .data import change_with_epoch, data_arguments
from .recipe import BATCH, SAMPLERS, SHARDS, Recipe

Rows = Sequence[int]  # the indices of the samples of a step
SHUFFLED: Final = ("shuffled", "generator", "distributed", "sampler", "global", "batches", "global_stream")
# Their order is the runtime's choice, or follows from its seeds.
UNFORESEEN: Final = (*SHUFFLED, "unreplaced", "subset", "split", "split_stream")
UNCHECKED: Final = ("drawn", "source", "bytes", "old_stream")
MIXED_WITHIN: Final = 2  # samples by which a dataset may be ahead of its weight


def wrong_samples(recipe: Recipe, steps: Sequence[tuple[int, Rows]]) -> Iterator[str]:
    """Yield what is wrong with the samples of ``steps``, each of which is given with its submission. No
    stream may have lagged, unless the data is ``Sharded``."""
    rows = [each for _, each in steps]
    versions = [(recipe.at(submission), submission) for submission, _ in steps]
    batches = {each.microbatches(0, submission) * each.data_ranks for each, submission in versions}
    if recipe.has(*UNCHECKED) or len(batches) > 1:  # after such a change, streams take turns in other lengths
        return
    if recipe.has("ramp"):
        yield from _unramped(recipe, rows)
    if recipe.has("repeated"):
        pairs = enumerate(zip(rows[::2], rows[1::2], strict=False))
        yield from (
            f"step {2 * n + 1} repeats no batch" for n, pair in pairs if len({*map(frozenset, pair)}) > 1
        )
    elif recipe.has("reweighted"):
        yield from _of_other_epochs(recipe, rows)
    elif recipe.has("weighted"):
        return
    elif recipe.has(*SHARDS):
        sharded: Sharded = data_arguments(recipe, 0)["data"]
        shards = recipe.config.get("streams", recipe.replicas) * recipe.data_ranks
        for shard in range(shards):
            own = [[row for row in each if row % shards == shard] for each in rows]
            yield from _out_of_order(
                own, _plain_order(recipe, (sharded.make(shard, shards) for _ in count()))
            )
    elif recipe.has("mixture"):
        for part in (0, 1):
            yield from _uneven(rows, range(part, recipe.samples, 2))
        yield from _badly_mixed(recipe, steps)
    elif recipe.has("tokens") and not recipe.has(*SAMPLERS):
        yield from _out_of_order(rows, cycle(range(recipe.samples)))
    elif not recipe.has("tokens", *UNFORESEEN):
        loader = data_arguments(recipe.without_workers(), 0)["data"]
        yield from _out_of_order(rows, _plain_order(recipe, _epochs_of(loader)))
    elif not recipe.has("damaged"):
        yield from _uneven(rows, range(0, recipe.samples, 2 if recipe.has("subset") else 1))
        yield from _unshuffled(recipe, rows) if recipe.has(*SHUFFLED) else ()


def _unramped(recipe: Recipe, steps: Sequence[Rows]) -> Iterator[str]:
    for number, rows in enumerate(steps):
        wanted = recipe.microbatches(number, 0) * BATCH * recipe.data_ranks * recipe.replicas
        if len(rows) != wanted:
            yield f"step {number} trains {len(rows)} samples, and its ramp has {wanted}"
            return


def _of_other_epochs(recipe: Recipe, steps: Sequence[Rows]) -> Iterator[str]:
    """A step within one epoch has only samples to which ``change_with_epoch`` has given a weight."""
    loader, size = data_arguments(recipe, 0)["data"], recipe.samples
    for number, rows in enumerate(steps):
        epoch, place = divmod(number * len(rows), size)
        change_with_epoch(loader, epoch)
        weights = loader.sampler.weights.roll(epoch + loader.dataset.shift)
        if place + len(rows) <= size and not all(weights[row] for row in rows):
            yield f"step {number} trains a sample that has no weight in epoch {epoch}"
            return


def _epochs_of(loader: Any) -> Iterator[Any]:
    for epoch in count():
        for part in (loader.dataset, loader.sampler):
            if hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        yield loader


def _plain_order(recipe: Recipe, epochs: Iterable[Any]) -> Iterator[int]:
    index_of = {tuple(row): index for index, row in enumerate(parts.samples(recipe)[0].tolist())}
    return (index_of[tuple(row)] for epoch in epochs for batch in epoch for row in batch[0].tolist())


def _out_of_order(steps: Sequence[Rows], order: Iterator[int]) -> Iterator[str]:
    for number, rows in enumerate(steps):
        if sorted(rows) != (wanted := sorted(islice(order, len(rows)))):
            yield f"step {number} trains the samples {sorted(rows)}, and the script's loader gives {wanted}"
            return


def _uneven(steps: Sequence[Rows], epoch: range) -> Iterator[str]:
    counts = Counter[int]()
    for number, rows in enumerate(steps):
        counts.update(rows)
        rare, frequent = min(epoch, key=counts.__getitem__), max(epoch, key=counts.__getitem__)
        if counts[frequent] > counts[rare] + 1:
            times = f"{counts[frequent]} times, and sample {rare} {counts[rare]} times"
            yield f"until step {number}, sample {frequent} is trained {times}"
            return


def _unshuffled(recipe: Recipe, steps: Sequence[Rows]) -> Iterator[str]:
    """Each epoch needs an order of its own. The dataset's rotation by the epoch does not count as one."""
    rows = [row for each in steps for row in sorted(each)]
    size, turn = recipe.samples, 0 if recipe.has("global_stream") else 1
    first, second = rows[:size], [(row - turn) % size for row in rows[size : 2 * size]]
    if first == sorted(first):
        yield "the first epoch is not shuffled"
    # A step mixes its samples, so only their places up to a step's length can be compared.
    reach = max(map(len, steps))
    places = {row: place for place, row in enumerate(first)}
    is_near = [abs(places.get(row, place) - place) <= reach for place, row in enumerate(second)]
    if len(second) == size > 6 * reach and sum(is_near) > 0.8 * size:
        yield "the second epoch has the order of the first"


def _badly_mixed(recipe: Recipe, steps: Sequence[tuple[int, Rows]]) -> Iterator[str]:
    ahead = Counter[int]()
    for number, (submission, rows) in enumerate(steps):
        share = recipe.at(submission).first_weight
        ahead[submission] += sum(round(100 * ((row % 2 == 0) - share)) for row in rows)
        if abs(ahead[submission]) > 100 * MIXED_WITHIN:
            yield f"until step {number}, a dataset is {ahead[submission] / 100:g} samples off its weight"
            return
