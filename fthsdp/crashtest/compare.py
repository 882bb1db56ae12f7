"""Compares two histories step by step, and describes the first step at which they differ."""

from __future__ import annotations

import enum
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from .averages import moving_averages
from .history import ZERO, Step, View, Whole

SAME_ORDER: Final = 1e-5  # the relative tolerance where both runs add their numbers in one order
OTHER_ORDER: Final = 1e-3  # where they do not
OTHER_ORDER_COARSE: Final = 0.1  # and compute in 16 bits
FLOOR: Final = 1e-2  # a tensor is measured against at least this share of a larger quantity
NOISE: Final = 1e-5  # a gradient below this share of the whole is rounding noise, which Adam magnifies
RATES: Final = 1e-6  # the relative tolerance of rates; some schedulers compute in float32


class Aspect(enum.StrEnum):
    """What a crash test judges."""

    END = "the job finishes"
    LOSS = "nothing saved is lost"
    WEIGHTS = "weights"
    OPTIMIZER = "optimizer state"
    AVERAGES = "averaged weights"
    OTHER = "other state"
    SAMPLES = "samples"
    RATES = "rates"
    GRADIENTS = "gradients"
    REPLICAS = "replicas are equal"
    OPERATOR = "status and orders"


PARTS: Final = {
    Aspect.WEIGHTS: "weights",
    Aspect.OPTIMIZER: "optimizer",
    Aspect.OTHER: "other",
    Aspect.GRADIENTS: "gradients",
}


class Finding(NamedTuple):
    """Something that went wrong. ``step`` counts from 0, and is None for the run as a whole."""

    aspect: Aspect
    step: int | None
    text: str

    def __str__(self) -> str:
        return self.text if self.step is None else f"step {self.step}: {self.text}"


class Comparison:
    """Compares steps with those of ``expected``, the history of ``name``.

    other_script: the two come from different scripts, which may name and keep their state differently
    compared:     counts the steps at which each aspect was observed in both and found equal
    """

    def __init__(
        self, expected: Sequence[Step], name: str, tolerance: float, other_script: bool = False
    ) -> None:
        self._expected = expected
        self._name = name
        self._tolerance = tolerance
        self._other_script = other_script
        self._renamed: dict[str, str] = {}
        self._noisy: set[str] = set()
        self._averages = {} if other_script else moving_averages(expected)
        self.compared: Counter[Aspect] = Counter()

    def first_difference(self, steps: Sequence[Step], counted: Sequence[Step] | None = None) -> list[Finding]:
        """Return all that differs at the first step that does. Only ``counted`` steps add to ``compared``."""
        for step in steps:
            expected = self._expected[min(step.number, len(self._expected) - 1)]
            if expected.number != step.number or not (step.view.is_complete and expected.view.is_complete):
                continue
            if self._other_script and step.number == 0:
                self._match_names(expected.view, step.view)
            outcomes = dict(self._outcomes(expected, step, steps))
            if counted is None or step in counted:
                # An average that is not saved survives every fault until a process restarts or goes back.
                resumed = any(view.first.index != step.number for view in step.views.values())
                equal = (aspect for aspect, text in outcomes.items() if not text)
                self.compared.update(aspect for aspect in equal if resumed or aspect is not Aspect.AVERAGES)
            if findings := self._findings(outcomes, expected, step):
                return findings
            self._note_noise(expected.view.tensors("gradients"))
        return []

    def _outcomes(self, expected: Step, step: Step, steps: Sequence[Step]) -> Iterator[tuple[Aspect, str]]:
        """Yield each aspect that both steps show, with its difference or ""."""
        for aspect, part in PARTS.items():
            theirs = expected.view.tensors(part)
            mine = {self._translated(name): whole for name, whole in step.view.tensors(part).items()}
            if aspect is Aspect.OTHER or (aspect is Aspect.OPTIMIZER and self._other_script):
                theirs = {name: whole for name, whole in theirs.items() if name in mine}
                mine = {name: mine[name] for name in theirs}
            if (theirs or mine) and (step.number or aspect is not Aspect.OPTIMIZER):
                yield aspect, self._tensors_differ(aspect, theirs, mine)
        if texts := list(self._averages_differ(expected, step)):
            wrong = [text for text in texts if text]
            more = f"; {len(wrong) - 1} more of {len(texts)} tensors differ" if wrong[1:] else ""
            yield Aspect.AVERAGES, "".join(wrong[:1]) + more
        if expected.batches and step.batches:
            yield Aspect.SAMPLES, self._samples_differ(expected, step, steps)
        if expected.view.rates and step.view.rates:
            yield Aspect.RATES, self._rates_differ(expected.view, step.view)

    def _findings(self, outcomes: dict[Aspect, str], expected: Step, step: Step) -> list[Finding]:
        """Leave out what only follows from another difference."""
        found = {aspect: outcomes[aspect] for aspect in Aspect if outcomes.get(aspect)}
        if self._other_script and Aspect.GRADIENTS not in found:
            found.pop(Aspect.SAMPLES, None)  # the scripts only shape their inputs differently
        if found.keys() & {Aspect.WEIGHTS, Aspect.SAMPLES}:
            found.pop(Aspect.GRADIENTS, None)
        if Aspect.WEIGHTS in found:
            found.pop(Aspect.AVERAGES, None)
        if expected.view.first.random != step.view.first.random and not step.view.first.shares:
            for aspect in found.keys() & {Aspect.SAMPLES, Aspect.GRADIENTS}:
                found[aspect] += "; torch's random generator is in another state"
        elif list(found) == [Aspect.GRADIENTS] and Aspect.SAMPLES in outcomes:
            found[Aspect.GRADIENTS] += ", although weights and inputs are equal"
        return [Finding(aspect, step.number, text) for aspect, text in found.items()]

    # -- tensors -------------------------------------------------------------------------------

    def _match_names(self, theirs: View, mine: View) -> None:
        """Pair parameters by their order in the optimizers, if the scripts name them differently."""
        names = list(mine.tensors("weights")), list(theirs.tensors("weights"))
        if set(names[0]) != set(names[1]) and len(names[0]) == len(names[1]):
            self._renamed = dict(zip(*names, strict=True))

    def _translated(self, name: str) -> str:
        key, of, param = name.partition(" of ")
        return self._renamed.get(name) or key + of + self._renamed.get(param, param)

    def _note_noise(self, gradients: dict[str, Whole]) -> None:
        total = math.hypot(*(whole.norm for whole in gradients.values()))
        if self._tolerance > SAME_ORDER:
            self._noisy |= {name for name, whole in gradients.items() if 0 < whole.norm < NOISE * total}

    def _tensors_differ(self, aspect: Aspect, theirs: dict[str, Whole], mine: dict[str, Whole]) -> str:
        scales = self._scales(aspect, theirs)
        names = [name for name in theirs | mine if aspect is not Aspect.WEIGHTS or name not in self._noisy]
        distances = {name: theirs.get(name, ZERO).distance(mine.get(name, ZERO)) for name in names}
        wrong = [name for name in names if distances[name] > self._tolerance * scales.get(name, 0.0)]
        if not wrong:
            return ""
        name = wrong[0]
        subject = {Aspect.WEIGHTS: "parameter ", Aspect.GRADIENTS: "the gradient of "}.get(aspect, "") + name
        if name not in mine:
            text = f"{subject} is missing"
        elif name not in theirs:
            text = f"{subject} is missing in {self._name}"
        else:
            norms = f"norm about {mine[name].norm:.3g}, not {theirs[name].norm:.3g}"
            text = f"{subject} differs from {self._name} by {distances[name]:.2g} ({norms})"
        more = f"; {len(wrong) - 1} more of {len(names)} tensors differ" if wrong[1:] else ""
        before = "" if aspect is Aspect.GRADIENTS else f"{aspect} before the update: "
        return before + text + more

    def _averages_differ(self, expected: Step, step: Step) -> Iterator[str]:
        """Yield the difference, or "", of each average at each replica. It may be under another path now."""
        scales = self._scales(Aspect.WEIGHTS, expected.view.tensors("weights")) if self._averages else {}
        for view in (view for view in step.views.values() if view.is_complete):
            mine = view.tensors("copies")
            for path, whole in expected.view_of(view.first.replica).tensors("copies").items():
                name = self._averages.get(path, "")
                if name not in scales or name in self._noisy:
                    continue
                limit = self._tolerance * scales[name]
                subject = f"the average of {name} ({path})"
                if any(whole.distance(one) <= limit for one in (mine.get(path, ZERO), *mine.values())):
                    yield ""
                elif path in mine:
                    yield f"{subject} differs from {self._name} by {whole.distance(mine[path]):.2g}"
                else:
                    yield f"{subject} is missing"

    def _scales(self, aspect: Aspect, theirs: dict[str, Whole]) -> dict[str, float]:
        """Return the quantity against which each tensor's difference is measured.

        For weights it is the distance that the model has moved. For other tensors it is their own norm, but
        a small tensor inherits the rounding errors of the large ones of its kind.
        """
        norms = {name: whole.norm if math.isfinite(whole.norm) else 0.0 for name, whole in theirs.items()}
        if aspect is Aspect.WEIGHTS:
            initial = self._expected[0].view.tensors("weights")
            moves = (whole.distance(initial.get(name, whole)) for name, whole in theirs.items())
            moved = math.hypot(*filter(math.isfinite, moves))
            return {name: max(moved, FLOOR * norm) for name, norm in norms.items()}
        kinds = {name: "" if aspect is Aspect.GRADIENTS else name.partition(" of ")[0] for name in norms}
        largest: dict[str, float] = {}
        for name, norm in norms.items():
            largest[kinds[name]] = max(norm, largest.get(kinds[name], 0.0))
        return {name: max(norm, FLOOR * largest[kinds[name]]) for name, norm in norms.items()}

    # -- rates and samples ---------------------------------------------------------------------

    def _rates_differ(self, theirs: View, mine: View) -> str:
        expected = theirs.rates
        for name, rates in mine.rates.items():
            for key, value in rates.items():
                wanted = expected.get(self._translated(name), {}).get(key, value)
                # Besides the rate, some optimizers keep statistics in their groups.
                if not math.isclose(value, wanted, rel_tol=RATES if key == "lr" else self._tolerance):
                    return f"{key} of {name} is {value:.7g}, and {wanted:.7g} in {self._name}"
        return ""

    def _samples_differ(self, expected: Step, step: Step, steps: Sequence[Step]) -> str:
        mine = step.samples
        theirs = expected.samples
        if mine == theirs or (self._other_script and mine.keys() == theirs.keys()):
            return ""
        text = f"{(theirs - mine).total()} of the {theirs.total()} samples of {self._name} are not trained"
        if others := mine - theirs:
            text += f", and {others.total()} others are: {whereabouts(others, self._expected, step.number)}"
        last = min(steps[-1].number + 1, len(self._expected))
        trained = sum((each.samples for each in steps if each.number < last), Counter[int]())
        wanted = sum((each.samples for each in self._expected[:last]), Counter[int]())
        if trained == wanted:
            return f"{text}. In all, the same samples are trained in another order"
        repeated = sum(count for row, count in (trained - wanted).items() if trained[row] > 1)
        skipped = wanted - trained
        where = f" ({whereabouts(skipped, self._expected, step.number)})" if skipped else ""
        return f"{text}. In all, {repeated} samples are repeated and {skipped.total()} skipped{where}"


def whereabouts(samples: Counter[int], steps: Sequence[Step], near: int) -> str:
    """Say to which of ``steps`` the samples belong. A sample that is in several counts for the nearest."""
    homes: dict[int, int] = {}
    for step in sorted(steps, key=lambda step: -abs(step.number - near)):
        homes |= dict.fromkeys(step.samples.keys() & samples.keys(), step.number)
    known = sum(samples[row] for row in homes)
    parts = [f"{known} from {_steps(sorted(set(homes.values())))}"] if known else []
    if unknown := samples.total() - known:
        parts.append(f"{unknown} with new content")
    return " and ".join(parts)


def _steps(numbers: list[int]) -> str:
    if len(numbers) > 3:
        return f"{len(numbers)} steps between {numbers[0]} and {numbers[-1]}"
    return f"step{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers))}"


def replicas_differ(step: Step) -> Finding | None:
    """Return how two replicas that applied ``step`` differ. They must have equal bits."""
    first, *others = [view for view in step.views.values() if view.is_complete] or [step.view]
    for other in others:
        who = f"replicas {first.first.replica} and {other.first.replica}"
        theirs = other.rates
        for name, rates in first.rates.items():
            for key, value in rates.items():
                if value != (second := theirs.get(name, {}).get(key, value)):
                    text = f"{who} apply different updates: {key} of {name} is {value:.7g} and {second:.7g}"
                    return Finding(Aspect.REPLICAS, step.number, text)
        for aspect, part in PARTS.items():
            if step.number or aspect is not Aspect.OPTIMIZER:
                if name := _first_unequal(first.tensors(part), other.tensors(part)):
                    return Finding(Aspect.REPLICAS, step.number, f"{who} have different {aspect}: {name}")
    return None


def _first_unequal(first: dict[str, Whole], second: dict[str, Whole]) -> str:
    for name in first | second:
        one = first.get(name, ZERO)
        other = second.get(name, ZERO)
        # A state that is missing equals one that is zero, since optimizers create theirs late.
        if one.digests != other.digests and (one.norm or other.norm):
            return name
    return ""
