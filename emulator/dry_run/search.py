"""Dry-runs a command for several values of each ``{NAME}`` in it, and ranks those that fit by their speed.

An *axis* is a placeholder with the list or range of values that ``--vary`` gives it.
"""

import itertools
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ftruntime.protocol.errors import ConfigError

from ..gpu.models import format_bytes, model_name
from ..gpu.timing.costs import costs_of
from ..gpu.timing.prediction import Prediction
from .step_time import duration_text

MAX_TRIALS = 64  # of the listed values; a range adds about twice the logarithm of its length to each
MEAN_ERROR = 0.07  # of the published transformers that were not used for fitting
AXIS = re.compile(r"([A-Za-z_][\w-]*)=(.+)")
RANGE = re.compile(r"(\d{1,9})\.\.(\d{1,9})")
Values = dict[str, str]
Axes = dict[str, Sequence[str] | range]  # the values to try for each placeholder


class Trial(NamedTuple):
    """The result of running the script on mock GPUs with one combination of ``--vary`` values. ``summary`` is
    the run's JSON summary, and ``verdict`` states its outcome in one line."""

    values: Values
    summary: dict[str, Any]
    step: Prediction | None
    verdict: str

    @property
    def label(self) -> str:
        return label_of(self.values)

    @property
    def passed(self) -> bool:
        return bool(self.summary["fits"]) and not self.summary["exit_status"]

    @property
    def speed(self) -> float:
        """The speed by which trials are ranked: one GPU's forward-pass FLOPs, divided by the step time.

        For a given model, this speed is proportional to tokens per second, whatever the batch and the layout.
        Model FLOPs utilisation (MFU) is not: frozen weights lower MFU, and recomputation raises it.
        """
        if self.step is None:
            return 0.0
        # A program without matrix products has only its steps a second.
        return (self.step.forward_flops or 1) / self.step.seconds


def label_of(values: Values) -> str:
    return " ".join(f"{name}={value}" for name, value in values.items())


def parse_axes(texts: Sequence[str], words: Sequence[str]) -> Axes:
    """Parse the ``--vary`` options, whose placeholders must occur in ``words``. Raises ConfigError."""
    axes: Axes = {}
    for text in texts:
        if not (found := AXIS.fullmatch(text)) or found[1] in axes:
            raise ConfigError(f"--vary {text}: name each placeholder once, as batch=1,2,4 or batch=1..64")
        name, values = found.groups()
        if not any(f"{{{name}}}" in word for word in words):
            raise ConfigError(f"--vary {text}: write {{{name}}} into the command, --mock-gpu or --ranks")
        if ends := RANGE.fullmatch(values):
            axes[name] = range(int(ends[1]), int(ends[2]) + 1)
        else:
            axes[name] = list(dict.fromkeys(value.strip() for value in values.split(",")))
        mistyped_range = not ends and ".." in values.replace("../", "")  # A path may have dots.
        if not axes[name] or mistyped_range or "" in values.replace(" ", "").split(","):
            raise ConfigError(f"--vary {text}: list values as 1,2,4, or give a rising range as 1..64")
    if sum(isinstance(values, range) for values in axes.values()) > 1:
        raise ConfigError("--vary: only one placeholder can have a range; list the values of the others")
    if (count := math.prod(len(each) for each in axes.values() if not isinstance(each, range))) > MAX_TRIALS:
        raise ConfigError(f"--vary asks for {count:,} dry runs, and the limit is {MAX_TRIALS}: list fewer")
    return axes


def filled(word: str, values: Mapping[str, str]) -> str:
    """Substitute ``values`` for the placeholders in a command-line argument. Other braces are kept."""
    for name, value in values.items():
        word = word.replace(f"{{{name}}}", value)
    return word


def listed(axes: Axes) -> list[Values]:
    """Return every combination of the ``--vary`` values. A range contributes only its first value."""
    choices = [[str(each[0])] if isinstance(each, range) else each for each in axes.values()]
    return [dict(zip(axes, values, strict=True)) for values in itertools.product(*choices)]


def trials(axes: Axes, run_dry: Callable[[Values], Trial]) -> Iterator[Trial]:
    """Run each combination of the ``--vary`` values on mock GPUs, and yield the results. For a numeric range,
    search for the largest value that fits in GPU memory."""
    ranges = [(name, values) for name, values in axes.items() if isinstance(values, range)]
    for values in listed(axes):
        if ranges:
            yield from _up_to_the_largest(values, *ranges[0], run_dry)
        else:
            yield run_dry(values)


def _up_to_the_largest(
    values: Values, name: str, numbers: range, run_dry: Callable[[Values], Trial]
) -> Iterator[Trial]:
    """Search ``numbers`` for the largest value that fits in GPU memory, and yield each trial. Memory grows
    about linearly with batch size or sequence length, so two values that fit predict the limit."""
    spare_bytes: dict[int, int] = {}  # of the values that fit, rising
    too_large = numbers.stop
    number = numbers.start
    misses = 0
    while True:
        yield (trial := run_dry(values | {name: str(number)}))
        if trial.summary["fits"] is None:
            return  # It failed for another reason, which says nothing about larger or smaller values.
        if trial.summary["fits"]:
            spare_bytes[number] = trial.summary["memory"]["spare_bytes"]
        else:
            too_large = number
            misses += 1
        largest = max(spare_bytes, default=too_large)
        if largest + 1 >= too_large:
            return
        number = min(max(_next_guess(spare_bytes, too_large, misses), largest + 1), too_large - 1)


def _next_guess(spare_bytes: dict[int, int], too_large: int, misses: int) -> int:
    *smaller, largest = spare_bytes
    if misses:
        # Fragmentation ends a program somewhat before the line does. So step back from where it ran out,
        # twice as far each time, but no further than halving would.
        return max(too_large - (max(1, too_large // 32) << (misses - 1)), (largest + too_large) // 2)
    if smaller and (taken_bytes := spare_bytes[smaller[-1]] - spare_bytes[largest]) > 0:
        return largest + spare_bytes[largest] * (largest - smaller[-1]) // taken_bytes
    return 2 * largest


def _alike(faster: Trial, slower: Trial) -> bool:
    """Return whether two trials' speeds differ by no more than the prediction's error. The margin is smaller
    on the same GPU model, where most of the error is common to both."""
    if faster.step is None or slower.step is None:
        return False
    if model_name(faster.summary["gpus"]) != model_name(slower.summary["gpus"]):
        worst = faster.speed * faster.step.seconds / faster.step.high_seconds
        return worst <= slower.speed * slower.step.seconds / slower.step.low_seconds
    guessed = max(faster.step.guessed_share, slower.step.guessed_share)
    return faster.speed <= slower.speed * (1 + MEAN_ERROR + guessed / 2)


def ranked(found: Sequence[Trial]) -> list[Trial]:
    """Return the trials that passed, fastest first, and then the others."""
    return sorted(found, key=lambda trial: -trial.speed if trial.passed else 1)


def lines(axes: Axes, found: Sequence[Trial], tokens_given: bool = False) -> Iterator[str]:
    """Yield the lines of a search's report: the largest value that fits in memory, then each run's result."""
    passed = [trial for trial in ranked(found) if trial.passed]
    if not passed:
        yield "none of them runs and fits"
    for name, numbers in axes.items():
        if isinstance(numbers, range):
            yield from _largest(name, numbers, found)
    if passed and not any(isinstance(numbers, range) for numbers in axes.values()):
        yield from dict.fromkeys(caveat for trial in passed for caveat in trial.summary.get("caveats", ()))
    if passed:
        yield "these fit, with the fastest for each GPU first:"
    for place, trial in enumerate(passed):
        yield f"  {trial.label}: {'; '.join(_findings(trial, faster=passed[:place]))}"
    yield from (f"{trial.label}: {trial.verdict}" for trial in found if not trial.passed)
    if not tokens_given and any(trial.step and "collectives" in trial.step.busy_seconds for trial in passed):
        yield "tokens are counted as if each rank had its own batch; if ranks share one, give --tokens"
    if parts := dict.fromkeys(each["part"] for trial in found for each in trial.summary["substituted"]):
        yield f"Not tested: {', '.join(parts)}. A run with --folder DIR reports what ran instead."


def _findings(trial: Trial, faster: Sequence[Trial]) -> Iterator[str]:
    """Yield the memory and speed of a trial that fits, and then any reasons to doubt them."""
    figures = f"{format_bytes(trial.summary['memory']['spare_bytes'])} to spare"
    if (step := trial.step) is None:
        yield f"{figures}, but no optimizer has stepped twice, and training may need more"
        return
    figures += f", a step takes {duration_text(step)}"
    if step.tokens_per_second_per_gpu and not step.mostly_guessed:
        figures += f", {step.tokens_per_second_per_gpu:,.0f} tokens a second for each GPU"
    yield figures
    if not costs_of(model_name(trial.summary["gpus"])).checked:
        yield "no published run has checked this GPU"
    if twin := next((other for other in faster if _alike(other, trial)), None):
        yield f"its speed cannot be told from that of {twin.label}"


def _largest(name: str, numbers: range, found: Sequence[Trial]) -> Iterator[str]:
    for _, group in itertools.groupby(found, key=lambda trial: trial.values | {name: ""}):
        tried = list(group)
        if fitting := [trial for trial in tried if trial.summary["fits"]]:
            best = max(fitting, key=lambda trial: int(trial.values[name]))
            note = ", the end of the range" if int(best.values[name]) == numbers[-1] else ""
            if tried[-1].summary["fits"] is None:
                note = f", but the search ended because {tried[-1].label} failed"
            yield f"the largest that fits: {best.label}{note}"
            yield from (f"  {caveat}" for caveat in best.summary.get("caveats", ()))
