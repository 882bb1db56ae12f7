"""Sweeps job settings: evaluates each combination as ``fthsdp validate`` does, and finds the best."""

import math
from collections.abc import Sequence
from itertools import product
from statistics import fmean
from typing import Any

import msgspec

from emulator.virtual.results.summary import release
from faultinject.errors import choose
from ftruntime.protocol.errors import ConfigError

from .answer import TRAINING_TIME, Answer, refused
from .capacity import Check, capacity
from .job import PlannedJob, Source, changed
from .job_file import check_job
from .runs import Task
from .seed import SeedResult
from .validate import answer_of, tasks_of

MOST_POINTS = 10_000
FIXED = ("plan", "shrink", "run")  # sections that cannot be varied
SCHEMA = 2  # as that of its answers

Axis = tuple[str, tuple[Any, ...]]  # (place, values), as ("layout.replicas", (4, 8, 12))


class Point(msgspec.Struct, frozen=True):
    """Holds one combination of ``values``, in the order of the axes, and the ``answer`` for that job."""

    values: tuple[Any, ...]
    answer: Answer


class Swept(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the content of ``sweep.json``. ``best`` has the acceptable settings with the highest effective
    training time, or is null."""

    schema: int = SCHEMA
    version: str
    axes: list[str]
    points: list[Point]
    best: dict[str, Any] | None
    job: PlannedJob

    @property
    def go(self) -> bool:
        """Whether there are best settings, and some combination also reaches the required training time."""
        return self.best is not None and any(point.answer.go for point in self.points)


def axis(job: PlannedJob, text: str) -> Axis:
    """Parse a text such as "replicas=4,8" into a setting and its values. Raises ConfigError."""
    name, equals, values = text.partition("=")
    if not equals or not values:
        raise ConfigError(f"--vary {text} does not fit; write a setting and its values, as replicas=4,8,12")
    place = _place(job, name.strip())
    return place, tuple(_value(job, place, value.strip()) for value in values.split(","))


def _place(job: PlannedJob, name: str) -> str:
    """Return a setting's full path. ``name`` may lack the section, or be only the beginning of the key."""
    every = [
        f"{s}.{key}" for s, part in job.sections.items() if s not in FIXED for key in part.__struct_fields__
    ]
    keys = [place.partition(".")[2] for place in every]
    for fits in (
        [place for place in every if place == name],
        [place for place, key in zip(every, keys, strict=True) if key == name],
        [place for place, key in zip(every, keys, strict=True) if key.startswith(name)],
    ):
        if len(fits) == 1:
            return fits[0]
        if fits:
            raise ConfigError(f"--vary {name} could be {' or '.join(fits)}; write one of them")
    raise ConfigError(f"--vary {name} is no setting; {choose(name, keys)}")


def _value(job: PlannedJob, place: str, text: str) -> Any:
    """Parse ``text`` to the setting's type, and validate the job with it."""
    section, _, key = place.partition(".")
    plain = msgspec.to_builtins(getattr(job, section))
    try:
        found = msgspec.convert({**plain, key: text}, type(getattr(job, section)), strict=False)
    except msgspec.ValidationError as error:
        what = str(error).partition(" - at")[0].replace("`", "").lower()
        raise ConfigError(f"--vary {place}={text} does not fit: {what}") from None
    value = getattr(found, key)
    try:
        check_job(changed(job, place, value))
    except ConfigError as error:
        raise ConfigError(f"--vary {place}={text}{error}") from None
    return value


def _varied(job: PlannedJob, values: dict[str, Any]) -> PlannedJob:
    """Return ``job`` with these ``values`` of settings. Raises ConfigError."""
    # The number of replicas resets min_replicas and their size, so it must come first.
    for place in sorted(values, key=lambda place: place != "layout.replicas"):
        job = changed(job, place, values[place])
    check_job(job)
    return msgspec.structs.replace(job, sources=job.sources | dict.fromkeys(values, Source("typed")))


class Plan:
    """Lists the ``tasks`` of a sweep: the runs of each combination that fits its machines."""

    def __init__(self, job: PlannedJob, axes: Sequence[Axis]) -> None:
        self._job, self._axes = job, [place for place, _ in axes]
        self._points: list[tuple[tuple[Any, ...], PlannedJob, list[Check], int]] = []  # ..., number of tasks
        self.tasks: list[Task] = []
        if math.prod(len(values) for _, values in axes) > MOST_POINTS:
            raise ConfigError(f"more than {MOST_POINTS:,} combinations are too many; vary less")
        for values in product(*(values for _, values in axes)):
            other = _varied(job, dict(zip(self._axes, values, strict=True)))
            checks = capacity(other)
            tasks = tasks_of(other, None) if all(check.ok for check in checks) else []
            self._points.append((values, other, checks, len(tasks)))
            self.tasks += tasks

    def swept(self, results: Sequence[SeedResult]) -> Swept:
        """Build the sweep's result from the results of all ``tasks``, in their order."""
        left, points = list(results), []
        for values, job, checks, number in self._points:
            found = answer_of(job, checks, left[:number]) if number else refused(job, checks)
            del left[:number]
            points.append(Point(values, found))
        plain, best = msgspec.structs.replace(self._job, recorded=()), _best(self._axes, points)
        return Swept(version=release(), axes=self._axes, points=points, best=best, job=plain)


def _best(axes: Sequence[str], points: Sequence[Point]) -> dict[str, Any] | None:
    """Return the settings with the highest effective training time, or None if no settings qualify.

    If ``failures`` settings are swept too, the training time is averaged over their values. To qualify,
    settings must pass every check under each of those values, except the check of the training time.
    """
    chosen = [number for number, place in enumerate(axes) if not place.startswith("failures.")]
    groups: dict[tuple[Any, ...], list[Answer]] = {}
    for point in points:
        groups.setdefault(tuple(point.values[number] for number in chosen), []).append(point.answer)
    trains = {
        values: fmean(each.effective.mean for each in answers if each.effective)
        for values, answers in groups.items()
        if all(a.effective and all(c.ok or c.name == TRAINING_TIME for c in a.acceptance) for a in answers)
    }
    if not trains:
        return None
    return dict(zip((axes[number] for number in chosen), max(trains, key=trains.__getitem__), strict=True))
