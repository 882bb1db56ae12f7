"""Defines the properties that a crash test checks, and formats the differences that it finds."""

import enum
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final, NamedTuple, TypeAlias

from .history import ZERO, Step, Whole

UNDISTURBED: Final = "the baseline run"
DESCRIBED: Final = 3  # differences of values that a finding describes; of tensors it describes one
NAMED: Final = 20  # further ones that its text names


class Aspect(enum.StrEnum):
    """The properties of a run that a crash test checks and reports separately."""

    END = "the job finishes"
    EXPORTS = "exported weights"
    LOSS = "nothing saved is lost"
    WEIGHTS = "weights"
    OPTIMIZER = "optimizer state"
    AVERAGES = "averaged weights"
    OTHER = "other state"
    GENERATORS = "random generators"
    SAMPLES = "samples"
    RATES = "rates"
    GRADIENTS = "gradients"
    SUMS = "sums of gradients"
    REPLICAS = "replicas are equal"
    OPERATOR = "status and orders"

    @property
    def label(self) -> str:
        """What a report calls it. The value is its key in JSON, and ``--allow`` takes either."""
        return _LABELS.get(self, self.value)


_LABELS: Final = {
    Aspect.LOSS: "no saved step is lost",
    Aspect.OTHER: "scheduler, buffers etc.",
    Aspect.RATES: "learning rates",
    Aspect.SUMS: "all-reduced gradients",
    Aspect.REPLICAS: "equality of replicas",
    Aspect.OPERATOR: "status and tell commands",
}
_BY_NAME: Final = {name: aspect for aspect in Aspect for name in (aspect.value, aspect.label)}

Held: TypeAlias = dict[Aspect, set[Step]]  # the steps at which each aspect was compared and found equal

# The fields of ``Update`` that hold tensors or values, with the aspect of each.
PARTS: Final = {
    "weights": Aspect.WEIGHTS,
    "optimizer": Aspect.OPTIMIZER,
    "buffers": Aspect.OTHER,
    "other": Aspect.OTHER,
    "objects": Aspect.OTHER,
    "generators": Aspect.GENERATORS,
    "gradients": Aspect.GRADIENTS,
}


class Difference(NamedTuple):
    """Names a tensor or value that differs. ``is_value`` says that ``text`` shows the value itself."""

    name: str
    text: str
    is_value: bool = False


class Finding(NamedTuple):
    """Something that went wrong. ``step`` counts from 0, and is None for the run as a whole.

    names: the names of all tensors and values that differ
    """

    aspect: Aspect
    step: int | None
    text: str
    names: tuple[str, ...] = ()

    def __str__(self) -> str:
        return self.text if self.step is None else f"step {self.step}: {self.text}"


@dataclass(frozen=True)
class Leeway:
    """Says which differences from the fault-free run a crash test tolerates.

    allowed:   the patterns of ``--allow``
    noise:     maps (field of ``Update``, value name) to the relative rounding error allowed at each step
    unsteady:  the names of values that differ even between two fault-free runs
    idle:      the names of random generators that the training does not use
    paths:     the names of the fault-free run's objects. Only these objects are compared, or all if None
    """

    allowed: tuple[str, ...] = ()
    noise: Mapping[tuple[str, str], Sequence[float]] = field(default_factory=dict)
    unsteady: frozenset[str] = frozenset()
    idle: frozenset[str] = frozenset()
    paths: frozenset[str] | None = None

    def skips(self, name: str) -> bool:
        """Return whether the value ``name`` is left out of comparisons: it varies without any fault, is an
        unused random generator, or belongs to an object that the undisturbed job lacks."""
        is_unknown = self.paths is not None and " in " in name and name not in self.paths  # as "KEY in PATH"
        return is_unknown or name in self.unsteady or name in self.idle

    def allows(self, aspect: Aspect, name: str) -> bool:
        return any(matches(pattern, aspect, name) for pattern in self.allowed)

    def is_allowed(self, finding: Finding) -> bool:
        return all(self.allows(finding.aspect, name) for name in finding.names or [finding.text])

    def findings(self, aspect: Aspect, step: int, prefix: str, found: Sequence[Difference]) -> list[Finding]:
        """Merge the differences ``found`` into up to two findings: those outside ``--allow``, and the
        rest."""
        allowed = [each for each in found if self.allows(aspect, each.name or each.text)]
        groups = [each for each in found if each not in allowed], allowed
        return [_finding(aspect, step, prefix, group) for group in groups if group]


def matches(pattern: str, aspect: Aspect, name: str) -> bool:
    """Return whether an ``--allow`` pattern names ``aspect``, or matches ``name`` as substring or glob."""
    if pattern in _BY_NAME:
        return _BY_NAME[pattern] is aspect
    return pattern in name or fnmatchcase(name, pattern)


def _finding(aspect: Aspect, step: int, prefix: str, differences: Sequence[Difference]) -> Finding:
    first, *others = differences
    described = [first, *[each for each in others if each.is_value][: DESCRIBED - 1]]
    rest = [each.name for each in others if each not in described]
    text = prefix + "; ".join(each.text for each in described)
    if rest:
        text += f"; also {', '.join(rest[:NAMED])}"
    if len(rest) > NAMED:
        text += f", and {len(rest) - NAMED} more that --json lists"
    return Finding(aspect, step, text, tuple(each.name for each in differences if each.name))


def describe(
    name: str, mine: Whole | None, theirs: Whole | None, other: str, subject: str = ""
) -> Difference:
    """Describe how the value ``mine`` differs from ``theirs``.

    other:    the words for where ``theirs`` comes from, as in "... is missing in {other}"
    subject:  the words for the value; by default its ``name``
    """
    subject = subject or name
    if mine is None:
        return Difference(name, f"{subject} is missing")
    if theirs is None:
        return Difference(name, f"{subject} is missing in {other}")
    pairs = zip(mine.digests, theirs.digests, strict=False)
    ranks = [rank for rank, (one, second) in enumerate(pairs) if one != second] or [0]
    if len(ranks) < len(mine.digests):
        subject += f" at rank {', '.join(map(str, ranks))}"
    shown = mine.shown[ranks[0]], theirs.shown[ranks[0]]
    if all(shown):
        return Difference(name, f"{subject} is {shown[0]}, and {shown[1]} in {other}", is_value=True)
    distance = theirs.distance(mine)
    if mine.exact and math.isinf(distance):
        return Difference(name, f"{subject} is in another state than in {other}", is_value=True)
    norms = f"norm about {mine.norm:.3g}, not {theirs.norm:.3g}"
    return Difference(name, f"{subject} differs from {other} by {distance:.2g} ({norms})")


def unmatched(
    theirs: dict[str, Whole], mine: dict[str, Whole], is_close: Callable[[str, Whole, Whole], bool]
) -> Iterator[tuple[str, Whole | None]]:
    """Yield (name, counterpart in ``mine``) for each value in ``theirs`` that no value in ``mine`` equals.

    A resumed script has more variables, and may reach an object through a different one. Objects are
    therefore matched by class, whatever their access path.
    """
    equal = {name for name in theirs if name in mine and is_close(name, theirs[name], mine[name])}
    left = [name for name in mine if name not in equal]
    for name in (name for name in theirs if name not in equal):
        key = name.partition(" in ")[0]
        namesakes = [each for each in left if each.partition(" in ")[0] == key]
        if twin := next((each for each in namesakes if is_close(name, theirs[name], mine[each])), ""):
            left.remove(twin)
        elif name in mine or namesakes:
            yield name, mine.get(name) or mine[namesakes[0]]
        elif any(_owner(each) == _owner(name) for each in mine):
            yield name, None


def _owner(name: str) -> tuple[str, str]:
    key, _, path = name.partition(" in ")
    return key.partition(".")[0], path


def has_equal_bits(one: Whole | None, other: Whole | None) -> bool:
    """Return whether two tensors are bitwise equal. None counts as zeros, since optimizer state is lazy."""
    if one is not None and other is not None and one.exact:
        return one.digests == other.digests
    one = one or ZERO
    other = other or ZERO
    return one.digests == other.digests or not (one.norm or other.norm)
