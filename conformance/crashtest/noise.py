"""Learns from the undisturbed runs what differs without any fault, and so cannot be blamed on one."""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from statistics import median
from typing import Final

from .findings import Leeway
from .history import Step
from .records import TORCH_GENERATOR
from .restores import unequal_bits, unequal_names

MOST_NOISE: Final = 0.03  # two runs that begin to differ by more do not train the same
MARGIN: Final = 10.0  # of the tolerance over the difference of the two runs
AHEAD: Final = 2  # noise grows unevenly, so a step also gets the tolerance of so many later ones
Differences = Mapping[tuple[str, str], Mapping[int, float]]  # by part and name, and by step


def idle_generators(steps: Sequence[Step]) -> frozenset[str]:
    """Return the names of the random generators that the fault-free run does not use during training."""
    states: dict[str, set[tuple[int, ...]]] = {}
    for step in steps:
        for name, whole in step.view.tensors("generators").items():
            states.setdefault(name, set()).add(whole.digests)
    if not any(update.draws for step in steps for update in step.view.updates.values()):
        states[TORCH_GENERATOR] = set()
    return frozenset(name for name, seen in states.items() if len(seen) < 2)


def unshared(steps: Sequence[Step]) -> Iterator[str]:
    """Yield the names of values that replicas do not share, such as a meter that the loop updates."""
    for step in steps:
        for view in step.views.values():
            parts = ("objects", "buffers") if view.first.elastic else ("objects",)
            for part in parts if view.is_complete else ():
                yield from unequal_names(part, view, step.view)
    for before, step in pairwise(steps):
        if before.view.first.shares and before.view.after.updates:  # only a Trainer's has them
            yield from unequal_names("objects", step.view, before.view.after)


def unrepeatable(first: Sequence[Step], second: Sequence[Step]) -> Iterator[str]:
    """Yield the names of random generators and values, such as timers, that differ in two fault-free runs."""
    pairs = [(one.view, other.view) for one, other in zip(first, second, strict=False)]
    rounds_alike = not any(unequal_bits("gradients", *pair, "", Leeway()) for pair in pairs)
    for one, other in pairs:
        for part in ("objects", "generators", "other"):
            own = one.tensors(part)
            wanted = other.tensors(part)
            for name in unequal_names(part, one, other):
                is_tensor_of_state = part == "other" and name in own and not any(own[name].shown)
                is_rounding = not rounds_alike and name in own and name in wanted
                if is_rounding and own[name].distance(wanted[name]) <= MOST_NOISE * own[name].norm:
                    continue
                if not is_tensor_of_state:
                    yield name


def tolerances(differences: Differences, steps: int) -> dict[tuple[str, str], list[float]]:
    """Return each tensor's tolerance at each step, from the relative ``differences`` of two fault-free runs.

    Return no tolerances if the runs' first difference is already large. Rounding errors start small, so such
    a difference has another cause, such as a new seed.
    """
    first = min((min(by_step) for by_step in differences.values()), default=0)
    if any(by_step.get(first, 0.0) > MOST_NOISE for by_step in differences.values()):
        return {}
    so_far = {
        key: list(accumulate((by_step.get(number, 0.0) for number in range(steps + AHEAD)), max))[AHEAD:]
        for key, by_step in differences.items()
    }
    found = {}
    usual = {}
    for part in {part for part, _ in so_far}:
        own = [series for key, series in so_far.items() if key[0] == part]
        usual[part] = [median(column) for column in zip(*own, strict=True)]
        # One tensor may have been lucky, and a third run may begin to differ earlier than these two.
        found[part, ""] = [max(MARGIN * each, usual[part][-1] / MARGIN) for each in usual[part]]
    is_sgd = all(name.startswith("momentum_buffer") for part, name in so_far if part == "optimizer")
    if "gradients" in usual and not is_sgd:
        # Adam moves a weight by the sign of its first gradients. Noise of a share x flips about that share of
        # the signs, each by twice the move. So few flip in a small tensor that two runs need not show one.
        flipped = [2 * math.sqrt(each) for each in usual["gradients"]]
        found["weights", ""] = list(map(max, flipped, found.get(("weights", ""), flipped)))
    for key, series in so_far.items():
        found[key] = list(map(max, (MARGIN * each for each in series), found[key[0], ""]))
    return found
