"""Decides which of a property test's schedules run as jobs, for the fixtures ``crashtest`` and ``dry_run``.

Hypothesis expects an example to take milliseconds, and tries hundreds after a failure. A job takes many
seconds. So each result is remembered until the search ends, and a failing schedule is reduced here in a few
jobs, and then confirmed. The examples that Hypothesis tries afterwards are rejected, which tells it nothing
false about them.
"""

import contextlib
import os
import zlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import hypothesis
from hypothesis.control import current_build_context
from msgspec.structs import replace

from ftruntime.protocol.errors import ConfigError

from ._confirmation import CONFIRMATIONS, confirmed
from ._drawn import Scalable
from ._situations import Situation
from .errors import ScheduleError
from .vocabulary import JobKilled

MAX_FURTHER_JOBS: Final = 20  # after the first failure
SCRIPT_BYTES: Final = 1 << 20  # that are read of a file, to notice that a test has rewritten it
Faults: TypeAlias = tuple[Any, ...]


def is_bad_input(failure: Any) -> bool:
    """Tell pytest to hide a module's frames if the error is the user's. Those of our own errors stay."""
    return failure is not None and isinstance(failure.value, ConfigError | ScheduleError)


__tracebackhide__ = is_bad_input


def inputs_of(words: Iterable[str], folder: Path) -> Hashable:
    """Return what a test may change between two runs of one command: variables, and the named files."""
    checksums = []
    for word in words:
        with contextlib.suppress(OSError, ValueError):
            if (path := folder / word.rpartition("=")[2]).is_file():
                with path.open("rb") as file:
                    checksums.append(zlib.crc32(file.read(SCRIPT_BYTES)))
    return folder, tuple(checksums), frozenset(os.environ.items())


def note_events(situations: Mapping[Any, int]) -> None:
    """Let Hypothesis's statistics count the example for each situation that its job has met."""
    for name, count in situations.items() if hypothesis.currently_in_test_context() else ():
        if count:
            hypothesis.event(f"met: {Situation(name).words}")


class ScheduleRuns[Result]:
    """Runs the schedules of one search of Hypothesis, or of one call outside it.

    symptom:     returns something false for a result that has passed, and equal values for like failures
    jobs_a_run:  the most jobs that one schedule takes
    doubt:       a line that says that the failure in the last result did not always come again, or ""
    """

    def __init__(self, symptom: Callable[[Result], object], jobs_a_run: int = 1) -> None:
        self._symptom = symptom
        self._max_runs = self._runs_left = MAX_FURTHER_JOBS // jobs_a_run
        self._test = os.environ.get("PYTEST_CURRENT_TEST")
        self._example = _current_example()  # of the last call
        self._last: tuple[Hashable, Faults] = None, ()  # what that call asked for
        self._results: dict[tuple[Hashable, Faults], Result | Exception] = {}
        self._smallest: dict[tuple[Hashable, Faults], Faults] = {}  # of each failure that was reduced
        self._failed_jobs: dict[Faults, Hashable] = {}  # of the examples in which the test has failed
        self._doubts: dict[tuple[Hashable, Faults], str] = {}
        self._scaled: dict[tuple[Hashable, Hashable], Faults] = {}
        self.doubt = ""
        if self._example is not None:
            _collect_constants()

    def is_over(self) -> bool:
        """Return whether the present call belongs to another search, for which the job may have changed."""
        last, example = self._example, _current_example()
        if last is None or example is None or self._test != os.environ.get("PYTEST_CURRENT_TEST"):
            return True
        has_reported = self._failed_jobs and last.is_final
        return bool(has_reported and not example.is_final)

    def scaled(self, job: Hashable, faults: Faults, scale: Callable[[Scalable], Faults]) -> Faults:
        """Return the faults to run for ``faults``. ``scale`` spreads those that were drawn without a bound
        over the script. A replay gets the same as the first run."""
        if not isinstance(faults, Scalable):
            return tuple(faults)
        drawn = faults.seed, tuple(faults)
        # A test may give each example another command, as with a temporary folder.
        for failed in self._failed_jobs.values():
            if (failed, drawn) in self._scaled:
                return self._scaled[failed, drawn]
        if (job, drawn) not in self._scaled:
            self._scaled[job, drawn] = scale(faults)
        return self._scaled[job, drawn]

    def result(
        self, job: Hashable, faults: Faults, run: Callable[[Faults], Result], reduces: bool = True
    ) -> Result:
        """Return the result of ``run(faults)``, or if it fails, that of the smallest faults that fail alike.
        Raises what ``run`` raises, and rejects Hypothesis's example if it is not worth a job."""
        self._see_last_example()
        if not self._failed_jobs:
            self._runs_left = self._max_runs
        elif (job, faults) not in self._results:
            if faults in self._failed_jobs:  # a replay may have another command, as with a temporary folder
                job = self._failed_jobs[faults]
                hypothesis.note("The job has failed under another command or environment: see its report.")
            else:
                hypothesis.assume(self._runs_left > 0)
                self._runs_left -= 1
        self._last = job, faults
        if self._symptom(self._run_once(job, faults, run)) and reduces:
            if (job, faults) not in self._smallest:
                if self._failed_jobs:  # it may have failed in a reduction, where nothing has confirmed it
                    hypothesis.assume(self._runs_left > 0)
                self._smallest[job, faults] = self._reduce(job, faults, run)
            faults = self._smallest[job, faults]
        self.doubt = self._doubts.get((job, faults), "")
        return self._run_once(job, faults, run)

    def _see_last_example(self) -> None:
        last, self._example = self._example, _current_example()
        if last is None or last.data.status.name != "INTERESTING":
            return
        job, faults = self._last
        self._failed_jobs[faults] = job
        # Otherwise an assertion of the test itself has failed, which only Hypothesis can reduce.
        if self._last in self._smallest or isinstance(self._results.get(self._last), Exception):
            self._runs_left = 0

    def _run_once(self, job: Hashable, faults: Faults, run: Callable[[Faults], Result]) -> Result:
        if (job, faults) not in self._results:
            try:
                self._results[job, faults] = run(faults)
            except (ConfigError, ScheduleError) as error:
                self._results[job, faults] = error
        if isinstance(result := self._results[job, faults], Exception):
            raise result.with_traceback(None) from None  # or it would grow with each replay
        return result

    def _reduce(self, job: Hashable, faults: Faults, run: Callable[[Faults], Result]) -> Faults:
        symptom = self._symptom(self._run_once(job, faults, run))

        def fails_alike(smaller: Faults) -> bool:
            if (job, smaller) not in self._results:
                if self._runs_left <= 2 * CONFIRMATIONS:
                    return False
                self._runs_left -= 1
            try:
                return self._symptom(self._run_once(job, smaller, run)) == symptom
            except ConfigError, ScheduleError:  # which must not hide the failure
                return False

        def fails_again(some: Faults) -> bool:
            self._runs_left -= 1
            try:
                return self._symptom(run(some)) == symptom
            except ConfigError, ScheduleError:
                return False

        def candidates() -> Iterator[Faults]:
            yield earliest
            # A bisection ends at the edge of a race, such as whether a replica returns before some step.
            yield from [fewest] if self._runs_left >= 2 * CONFIRMATIONS else []
            yield faults

        fewest = _fewest(faults, fails_alike)
        earliest = _earliest(fewest, fails_alike)
        smallest, doubt = confirmed(candidates(), fails_again)
        self._doubts[job, smallest] = doubt
        return smallest


def _fewest(faults: Faults, fails: Callable[[Faults], bool]) -> Faults:
    """Leave out each fault that is not needed."""
    for index in reversed(range(len(faults))):
        if fails(fewer := faults[:index] + faults[index + 1 :]):
            faults = fewer
    if len(faults) > 1:  # Together they may only have lost all replicas, which one fault does too.
        kill = JobKilled(step=max(fault.step or 0 for fault in faults), point="compute.launch")
        if fails((kill,)):
            faults = (kill,)
    return faults


def _earliest(faults: Faults, fails: Callable[[Faults], bool]) -> Faults:
    """Find the earliest step of each fault by bisection. One that waits for a start or a recovery must not
    wait for a later step than the fault that causes it, so the last comes first."""
    for index in reversed(range(len(faults))):
        lowest = 0
        while lowest < (faults[index].step or 0):
            step = (lowest + faults[index].step) // 2
            earlier = (*faults[:index], replace(faults[index], step=step), *faults[index + 1 :])
            if fails(earlier):
                faults = earlier
            else:
                lowest = step + 1
    return faults


def _collect_constants() -> None:
    """Let Hypothesis parse the fixture's hundreds of modules now, which it does in an editable install. In
    its next draw, that would fail the health check ``too_slow`` on a busy machine."""
    with contextlib.suppress(ImportError):
        from hypothesis.internal.conjecture.providers import _get_local_constants

        _get_local_constants()


def _current_example() -> Any:
    """Return Hypothesis's context of the running example, or None. It has no public way to ask whether an
    example has failed, or is the replay that it reports."""
    return current_build_context() if hypothesis.currently_in_test_context() else None
