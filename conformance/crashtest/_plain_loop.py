"""Repeats a run of a recipe in the plain loop, and compares the two step by step."""

import threading
import weakref
from collections import Counter
from functools import partial
from typing import Final

import torch

from conformance.whole_jobs import parts
from conformance.whole_jobs.plain import PlainLoop
from conformance.whole_jobs.recipe import ObservedStep, Recipe
from conformance.whole_jobs.samples import wrong_samples

from .compare import Comparison
from .findings import Aspect, Finding
from .history import History, Step, history_of
from .probe.state import StateFinder
from .probe.tensors import row_digests
from .records import Update

NAME: Final = "the plain loop"
# BatchNorm's statistics depend on which rank has trained which samples, so no one process has them.
UNSHARED: Final = ("*.last", "*.running_mean", "*.running_var", "*.num_batches_tracked")
_SEEDING: Final = threading.Lock()  # jobs are judged on several threads, and models use the global generator


def compare_with_plain_loop(recipe: Recipe, history: History, tolerance: float) -> tuple[list[Finding], int]:
    """Return how the steps of ``history`` differ from the plain loop's, and how many have equal gradients."""
    index_of = _index_of(recipe)
    for step in history.steps:
        if not step.addends:  # a step of dummy batches has attempts too
            text = "no attempt has computed the samples of its plan"
            return [Finding(Aspect.SAMPLES, step.number, text)], 0
        if step.samples.keys() - index_of.keys():
            return [Finding(Aspect.SAMPLES, step.number, "it trains a sample that is not in the data")], 0
    with _SEEDING, torch.random.fork_rng(devices=[]):
        plain = PlainLoop(recipe)
    finder = StateFinder()
    optimizers = plain.optimization.optimizers
    finder.optimizers = list(map(weakref.ref, optimizers))
    # A ``Job`` names its shards after their rank.
    model = torch.nn.ModuleDict({"rank0": plain.model}) if recipe.has("own_gradients") else plain.model
    updates = []
    for step in history.steps:
        plain.follow_edits(step.submission)
        update = Update(index=step.number, step=step.number, lineage=str(step.number))
        finder.record_state(update, optimizers, [model])
        finder.record_modules(update, local=UNSHARED)
        finder.record_given(update, plain.objects)
        plain.train(step.number, _observed(recipe, step, index_of), partial(finder.record_gradients, update))
        updates.append(update)
    expected = history_of(updates).steps
    for own, step in zip(expected, history.steps, strict=True):
        own.view.first.shares = step.view.first.shares  # or counts and buffers would not be compared
    comparison = Comparison(expected, NAME, tolerance, averages={})
    findings = comparison.differences(history.steps) or _lacking(expected[-1], history.steps[-1])
    return findings, 0 if findings else len(comparison.held[Aspect.GRADIENTS])


def compare_samples(recipe: Recipe, history: History) -> list[Finding]:
    """Return how the samples of ``history``, which the plain loop has accepted, differ from its data's."""
    index_of = _index_of(recipe)
    steps = [
        (step.submission, [row for batch in _observed(recipe, step, index_of).batches for row in batch])
        for step in history.steps
    ]
    with _SEEDING, torch.random.fork_rng(devices=[]):
        return [Finding(Aspect.SAMPLES, None, text) for text in wrong_samples(recipe, steps)]


def _index_of(recipe: Recipe) -> dict[int, int]:
    return {digest: index for index, digest in enumerate(row_digests(parts.samples(recipe)[0]))}


def _observed(recipe: Recipe, step: Step, index_of: dict[int, int]) -> ObservedStep:
    batches = step.batches
    if recipe.at(step.submission).layout.endswith("tp"):  # both ranks record each microbatch
        copies = Counter(map(tuple, batches))
        batches = [list(batch) for batch, count in copies.items() for _ in range(-(-count // 2))]
    indices = [[index_of[digest] for digest in batch] for batch in batches]
    return ObservedStep(indices, len(step.view.first.shares))


def _lacking(expected: Step, step: Step) -> list[Finding]:
    """A comparison passes over the objects and buffers that one side lacks."""
    names = sorted(
        name
        for part in ("buffers", "other")
        for name in expected.view.tensors(part).keys() - step.view.tensors(part)
    )
    return [Finding(Aspect.OTHER, step.number, f"the state lacks {', '.join(names)}")] * bool(names)
