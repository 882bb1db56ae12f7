"""Compares two training runs step by step, and reports the first step at which each aspect differs.

An *aspect* is a topic of the report, such as weights or samples. A *part* is a field of ``records.Update``.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from .averages import moving_averages
from .findings import PARTS, Aspect, Difference, Finding, Held, Leeway, describe, unmatched
from .history import ZERO, Step, View, Whole, samples_of
from .restores import SUBJECTS

SAME_ORDER: Final = 1e-5  # the relative tolerance where both runs add their numbers in one order
OTHER_ORDER: Final = 1e-3  # where they do not
OTHER_ORDER_COARSE: Final = 0.1  # and compute in 16 bits
FLOOR: Final = 1e-2  # a tensor is measured against at least this share of a larger quantity
NOISE: Final = 1e-5  # a gradient below this share of the whole is rounding noise, which Adam magnifies
DROWNED: Final = 0.5  # with a tolerance above this, a tensor counts as not compared
RATES: Final = 1e-6  # the relative tolerance of rates; some schedulers compute in float32

# Once one of these has differed, the job trains another model. Only ``INDEPENDENT`` aspects then still tell.
DIVERGING: Final = {Aspect.WEIGHTS, Aspect.OPTIMIZER, Aspect.SAMPLES, Aspect.RATES, Aspect.GRADIENTS}
INDEPENDENT: Final = {Aspect.SAMPLES, Aspect.RATES, Aspect.GENERATORS}
Outcomes = dict[Aspect, list[Difference]]  # of the aspects that both steps show


class Comparison:
    """Compares a run's steps with the ``expected`` ones, which messages refer to as ``name``.

    other_script: whether the runs are of different scripts, which may name and keep their state differently
    held:         for each aspect, the steps at which it was observed in both runs and found equal
    averages:     maps each moving average's path to its parameter; by default found in ``expected``
    measured:     the relative differences that are not zero, by part and name, and by step
    """

    def __init__(
        self,
        expected: Sequence[Step],
        name: str,
        tolerance: float,
        other_script: bool = False,
        leeway: Leeway | None = None,
        averages: dict[str, str] | None = None,
    ) -> None:
        self._expected = expected
        self._name = name
        self._tolerance = tolerance
        self._steps_apart = 0  # since both histories had one state
        self._other_script = other_script
        self._leeway = leeway or Leeway()
        self._renamed: dict[str, str] = {}
        self._noisy: set[str] = set()
        if averages is None:
            averages = {} if other_script else moving_averages(expected)
        self._averages = averages
        self._has_same_shares = True
        self._differed: set[Aspect] = set()
        self._reported: set[tuple[Aspect, str]] = set()
        self.held: Held = defaultdict(set)
        self.measured: dict[tuple[str, str], dict[int, float]] = defaultdict(dict)

    def differences(self, steps: Sequence[Step]) -> list[Finding]:
        """Return findings for the tensors and values in which ``steps`` differ from the expected ones.

        Each difference is reported once, at the first step that shows it. A difference that results from
        another one is not reported.
        """
        findings = []
        for step in steps:
            if step.number >= len(self._expected):
                continue
            expected = self._expected[step.number]
            # A kill may have cut off the record of a whole step, or of one of its ranks.
            if expected.number != step.number or not (step.view.is_complete and expected.view.is_complete):
                continue
            if self._other_script and step.number == 0:
                self._match_names(expected.view, step.view)
            self._steps_apart = step.number - steps[0].number
            self._has_same_shares &= expected.view.first.shares == step.view.first.shares
            outcomes = self._outcomes(expected, step, steps)
            # An average that is not saved survives every fault until a process restarts or goes back.
            resumed = any(view.first.index != step.number for view in step.views.values())
            for aspect, differences in outcomes.items():
                if not differences and (resumed or aspect is not Aspect.AVERAGES):
                    self.held[aspect].add(step)
            findings += self._findings(outcomes, step.number)
            self._note_noise(expected.view.tensors("gradients"))
        return findings

    def _outcomes(self, expected: Step, step: Step, steps: Sequence[Step]) -> Outcomes:
        outcomes: Outcomes = {}
        for part, aspect in PARTS.items():
            theirs, mine = self._comparable(part, expected.view, step.view)
            if drowned := {name for name in theirs if self._is_drowned(part, name)}:
                theirs = {name: whole for name, whole in theirs.items() if name not in drowned}
                mine = {name: whole for name, whole in mine.items() if name not in drowned}
            is_unborn = aspect is Aspect.OPTIMIZER and step.number == 0  # its state comes with the first step
            if (theirs or mine) and not is_unborn:
                outcomes.setdefault(aspect, []).extend(self._tensors_differ(part, step.number, theirs, mine))
        if averages := list(self._averages_differ(expected, step)):
            outcomes[Aspect.AVERAGES] = [each for each in averages if each]
        if expected.batches and step.batches:
            outcomes[Aspect.SAMPLES] = self._samples_differ(expected, step, steps)
        if expected.view.rates and step.view.rates:
            outcomes[Aspect.RATES] = self._rates_differ(expected.view, step.view)
        # Any other difference would explain another loss, and so would a GradScaler that --allow covers.
        if Aspect.GRADIENTS in outcomes and not (self._differed or any(outcomes.values())):
            outcomes[Aspect.GRADIENTS] += self._loss_scale_differs(expected, step)
        return outcomes

    def _loss_scale_differs(self, expected: Step, step: Step) -> list[Difference]:
        """Return a difference if ``step`` scales its loss differently from ``expected``. This compares
        gradient norms at the model's output, since clipping can hide the difference later on."""
        if self._other_script or not self._has_same_shares or _who_trained(step) != _who_trained(expected):
            return []  # the loss may rightly be scaled at another place
        if _own_units(step) != _own_units(expected):
            return []  # a Trainer chooses that from what its process has seen, which a restart forgets
        mine = math.hypot(*(batch.gradient for batch in step.trained))
        theirs = math.hypot(*(batch.gradient for batch in expected.trained))
        tolerance = max(OTHER_ORDER, self._tolerance_of("gradients", ""))
        if not (mine and theirs) or math.isclose(mine, theirs, rel_tol=tolerance):
            return []
        text = (
            f"the gradient of the loss is {mine / theirs:.3g} times that of {self._name} before it is clipped"
        )
        return [Difference("the gradient of the loss", text, is_value=True)]

    def _tolerance_of(self, part: str, name: str) -> float:
        """Return the relative tolerance at the current step for the tensor ``name`` in the category ``part``,
        such as weights. An empty ``name`` gives the category's default."""
        noise = self._leeway.noise
        by_step = noise.get((part, name)) or noise.get((part, "")) or [0.0]
        return max(self._tolerance, by_step[min(self._steps_apart, len(by_step) - 1)])

    def _is_drowned(self, part: str, name: str) -> bool:
        """Return whether rounding may have changed a tensor so much that a comparison shows nothing."""
        return self._tolerance_of(part, name) > max(DROWNED, self._tolerance)

    def _comparable(self, part: str, expected: View, view: View) -> tuple[dict[str, Whole], dict[str, Whole]]:
        """Return the expected and the actual tensors of the category ``part``, such as weights. Tensors that
        may legitimately differ between the runs are left out."""
        theirs = expected.tensors(part)
        mine = {self._translated(name): whole for name, whole in view.tensors(part).items()}
        if part in ("weights", "gradients") or (part == "optimizer" and not self._other_script):
            return theirs, mine
        if self._other_script and part != "optimizer":  # two scripts may keep anything else as they like
            return {}, {}
        theirs = {name: whole for name, whole in theirs.items() if not self._leeway.skips(name)}
        if not self._has_same_shares and part != "optimizer":
            # Statistics and counts depend on how a constant batch was shared out.
            theirs = {name: each for name, each in theirs.items() if part == "other" and not any(each.shown)}
        if part in ("objects", "generators"):
            return theirs, (mine if theirs else {})  # ``unmatched`` may find one under another path
        both = [name for name in theirs if name in mine]
        return {name: theirs[name] for name in both}, {name: mine[name] for name in both}

    def _findings(self, outcomes: Outcomes, number: int) -> list[Finding]:
        differing = [aspect for aspect in Aspect if outcomes.get(aspect)]
        if self._other_script and Aspect.GRADIENTS not in differing and Aspect.SAMPLES in differing:
            differing.remove(Aspect.SAMPLES)  # the scripts only shape their inputs differently
        findings = []
        for aspect in differing:
            new = [each for each in outcomes[aspect] if (aspect, each.name) not in self._reported]
            if new and not self._follows(aspect, outcomes):
                self._reported |= {(aspect, each.name) for each in new}
                is_state = aspect in (Aspect.WEIGHTS, Aspect.OPTIMIZER, Aspect.OTHER)
                what = "state" if aspect is Aspect.OTHER else aspect
                prefix = f"{what} before the update: " if is_state else ""
                if differing == [Aspect.GRADIENTS] and Aspect.SAMPLES in outcomes:
                    prefix = "although weights and inputs are equal, "
                findings += self._leeway.findings(aspect, number, prefix, new)
        self._differed.update(differing)
        return findings

    def _follows(self, aspect: Aspect, outcomes: Outcomes) -> bool:
        """Return whether a difference in the property ``aspect`` is explained by another difference, as wrong
        gradients are by wrong weights."""
        if aspect in INDEPENDENT:
            return False
        if self._differed & DIVERGING:
            return True
        if aspect is Aspect.AVERAGES:
            return bool(outcomes.get(Aspect.WEIGHTS))
        if aspect is not Aspect.GRADIENTS:
            return False
        # Other random numbers or buffers give other gradients. If --allow covers the cause, it covers these.
        inputs = (
            (each, name) for each in (Aspect.GENERATORS, Aspect.OTHER) for name, *_ in outcomes.get(each, ())
        )
        if any(self._leeway.allows(*each) for each in inputs):
            return True
        return bool(outcomes.get(Aspect.WEIGHTS) or outcomes.get(Aspect.SAMPLES))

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
        """Note the parameters whose gradient is only rounding error, such as a bias before BatchNorm.

        These parameters are not compared. Adam normalises even so tiny a gradient, and moves them at the full
        learning rate, in a direction that depends on the order of summation.
        """
        total = math.hypot(*(whole.norm for whole in gradients.values()))
        if self._tolerance > SAME_ORDER:
            self._noisy |= {name for name, whole in gradients.items() if 0 < whole.norm < NOISE * total}

    def _tensors_differ(
        self, part: str, number: int, theirs: dict[str, Whole], mine: dict[str, Whole]
    ) -> Iterator[Difference]:
        scales = self._scales(PARTS[part], theirs)

        def is_close(name: str, one: Whole, other: Whole) -> bool:
            distance = one.distance(other)
            scale = scales.get(name, 0.0)
            if 0 < distance < math.inf and scale and other is mine.get(name):
                self.measured[part, name][number] = distance / scale
            return distance <= self._tolerance_of(part, name) * scale

        if part in ("objects", "generators"):
            for name, own in unmatched(theirs, mine, is_close):
                yield describe(name, own, theirs[name], self._name)
            return
        for name in theirs | mine:
            is_noise = part == "weights" and name in self._noisy
            if not (is_noise or is_close(name, theirs.get(name, ZERO), mine.get(name, ZERO))):
                subject = SUBJECTS.get(part, "") + name
                yield describe(name, mine.get(name), theirs.get(name), self._name, subject)

    def _averages_differ(self, expected: Step, step: Step) -> Iterator[Difference | None]:
        """Compare each replica's moving averages of weights with the expected ones.

        For each average, yield the difference, or None if there is none. An average counts as equal if the
        replica holds an equal tensor under any variable name.
        """
        scales = self._scales(Aspect.WEIGHTS, expected.view.tensors("weights")) if self._averages else {}
        for view in (view for view in step.views.values() if view.is_complete):
            mine = view.tensors("copies")
            for path, whole in expected.view_of(view.first.replica).tensors("copies").items():
                name = self._averages.get(path, "")
                if name not in scales or name in self._noisy or self._is_drowned("weights", name):
                    continue
                limit = self._tolerance_of("weights", name) * scales[name]
                if any(whole.distance(one) <= limit for one in (mine.get(path, ZERO), *mine.values())):
                    yield None
                else:
                    yield describe(path, mine.get(path), whole, self._name, f"the average of {name} ({path})")

    def _scales(self, aspect: Aspect, theirs: dict[str, Whole]) -> dict[str, float]:
        """Return, for each tensor, the denominator that turns its absolute error into a relative one.

        For weights, this is the model's distance from its initial weights. Other tensors use their own norm,
        with a lower bound, because a small tensor inherits the rounding errors of large ones of its kind.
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

    def _rates_differ(self, theirs: View, mine: View) -> list[Difference]:
        expected = theirs.rates
        found: dict[str, Difference] = {}
        for name, rates in mine.rates.items():
            for key, value in rates.items():
                wanted = expected.get(self._translated(name), {}).get(key, value)
                # Besides the rate, some optimizers keep statistics in their groups.
                tolerance = RATES if key == "lr" else self._tolerance_of("gradients", "")
                if not math.isclose(value, wanted, rel_tol=tolerance):
                    text = f"{key} of {name} is {value:.7g}, and {wanted:.7g} in {self._name}"
                    found.setdefault(key, Difference(key, text, is_value=True))
        return list(found.values())

    def _samples_differ(self, expected: Step, step: Step, steps: Sequence[Step]) -> list[Difference]:
        mine = step.samples
        theirs = expected.samples
        if mine == theirs or (self._other_script and mine.keys() == theirs.keys()):
            return []
        is_known = (Aspect.SAMPLES, "") in self._reported  # and the text takes time
        return [Difference("", "" if is_known else self._describe_samples(mine, theirs, step, steps))]

    def _describe_samples(
        self, mine: Counter[int], theirs: Counter[int], step: Step, steps: Sequence[Step]
    ) -> str:
        text = f"{(theirs - mine).total()} of the {theirs.total()} samples of {self._name} are not trained"
        if others := mine - theirs:
            text += f", and {others.total()} others are: {whereabouts(others, self._expected, step.number)}"
        last = min(steps[-1].number + 1, len(self._expected))
        trained = samples_of(each for each in steps[-1].path() if each.number < last)
        wanted = samples_of(self._expected[:last])
        if trained == wanted:
            return f"{text}. In all, the same samples are trained in another order"
        repeated = sum(count for row, count in (trained - wanted).items() if trained[row] > 1)
        skipped = wanted - trained
        where = f" ({whereabouts(skipped, self._expected, step.number)})" if skipped else ""
        return f"{text}. In all, {repeated} samples are repeated and {skipped.total()} skipped{where}"


def _own_units(step: Step) -> set[tuple[int, ...]]:
    return {tuple(batch.rows) for batch in step.trained if batch.has_own_unit}


def _who_trained(step: Step) -> list[tuple[int, int, list[int]]]:
    return sorted((batch.replica, batch.position, batch.rows) for batch in step.trained)


def whereabouts(samples: Counter[int], steps: Sequence[Step], near: int) -> str:
    """Describe which of ``steps`` train the ``samples``. A sample that several steps train is attributed to
    the one closest to step ``near``."""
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


def scheduled_rate_differs(step: Step, expected: Step, name: str) -> str | None:
    """Describe how two steps' learning rates differ, after undoing any scaling for absent replicas. Returns
    "" if they are equal, and None if there is no rate to compare."""
    factors = step.view.first.rate_factor, expected.view.first.rate_factor
    theirs = expected.view.rates
    text = None
    for param, rates in step.view.rates.items():
        if "lr" in rates and "lr" in theirs.get(param, {}) and all(factors):
            value = rates["lr"] / factors[0]
            wanted = theirs[param]["lr"] / factors[1]
            if not math.isclose(value, wanted, rel_tol=RATES):
                return f"lr of {param} is {value:.7g} for a whole batch, and {wanted:.7g} in {name}"
            text = ""
    return text
