"""What the pytest fixture ``crashtest`` gives a test."""

import contextlib
from collections.abc import Callable, Collection, Hashable, Sequence
from pathlib import Path
from typing import Any

import hypothesis
import pytest

from faultinject import Schedule, ScheduleError
from faultinject._drawn import Scalable
from faultinject._schedule_runs import ScheduleRuns, inputs_of, is_bad_input, note_events
from ftruntime.protocol.errors import ConfigError

from ._schedules import ScheduledTest, command_for, failure_of, summary_of
from .faults import Case, read_case
from .job import PATIENCE_S, STEPS, CrashTestJob, words
from .report import Report
from .servers import Servers
from .session import CrashTest

__tracebackhide__ = is_bad_input


class CrashTester:
    """Runs crash tests. The tests share fork servers that have imported torch, until ``close`` is called."""

    def __init__(self, say: Callable[[str], object] = print) -> None:
        self._say = say
        self.servers = Servers()
        self._runs: ScheduleRuns[Report] | None = None
        self._tests: dict[Hashable, ScheduledTest] = {}  # of the present search
        self.summary: list[str] = []  # of the searches that are over

    def __call__(
        self,
        command: str | Sequence[str],
        *,
        cases: int | None = None,
        seed: int = 0,
        steps: int = STEPS,
        resume: str = "",
        reference: str | Sequence[str] = (),
        only: Collection[str] = (),
        without: Collection[str] = (),
        faults: str | Path | Schedule | Sequence[Any] | None = None,
        tolerance: float | None = None,
        patience: float = PATIENCE_S,
        mock_gpu: str = "",
        jobs: int = 0,
        folder: str | Path = ".",
        check: bool = True,
        allow: str | Collection[str] = (),
    ) -> Report:
        """Test ``command`` as ``fthsdp crashtest`` does with the options of the same names.

        faults:  may be a drawn schedule. A script then runs as a job of its shape, and a failure is reduced
        folder:  the command runs in a scratch copy of it
        check:   fail the calling test unless the report is ``ok``
        Raises ConfigError if the job cannot be tested, and ScheduleError for bad faults.
        """
        job = CrashTestJob(
            command=command_for(faults.job if isinstance(faults, Schedule) else None, words(command)),
            resume=resume,
            reference=words(reference),
            steps=steps,
            tolerance=tolerance,
            patience_s=patience,
            mock_gpu=mock_gpu,
            allow=(allow,) if isinstance(allow, str) else tuple(allow),
            folder=Path(folder).resolve(),
        )
        if isinstance(faults, Schedule) or (faults is not None and hypothesis.currently_in_test_context()):
            report = self._try_drawn(job, _read(faults), check)
        else:
            given = cases if faults is None else [read_case(faults)]
            with contextlib.closing(CrashTest(job, self.servers, self._say)) as test:
                try:
                    report = test.run(given, seed, only, without, jobs)
                except (ConfigError, ScheduleError) as error:
                    raise error.with_traceback(None) from None
            if check and report.ok:  # otherwise the caller or the failure shows the report
                self.summary += summary_of(test.job, report)
        if check and not report.ok:
            is_search = hypothesis.currently_in_test_context()
            pytest.fail(failure_of(report) if is_search else str(report), pytrace=False)
        return report

    def _try_drawn(self, job: CrashTestJob, case: Case, check: bool) -> Report:
        if self._runs is None or self._runs.is_over():
            self._end_search()
            self._runs = ScheduleRuns(_symptom, jobs_a_run=2)  # a stall counts only in two tries
        key = job, inputs_of([*job.command, *job.reference], job.folder)

        def test() -> ScheduledTest:
            if key not in self._tests:
                self._tests[key] = ScheduledTest(job, self.servers, self._say)
            return self._tests[key]

        case = self._runs.scaled(key, case, lambda drawn: drawn.scaled(test().course()))
        report = self._runs.result(key, case, lambda faults: test().run(faults), reduces=check)
        for failure in report.failures:
            failure.doubt = self._runs.doubt
        note_events(report.situations)
        if report.is_vacuous and not _symptom(report) and hypothesis.currently_in_test_context():
            # A drawn fault may find nothing to act on, such as a disk that is full between two saves.
            # Hypothesis then draws another example.
            hypothesis.reject()
        return report

    def _end_search(self) -> None:
        for test in self._tests.values():
            self.summary += test.summary()
            test.close()
        self._tests.clear()

    def close(self) -> None:
        with contextlib.closing(self.servers):
            self._end_search()


def _read(source: Any) -> Case:
    faults = source.faults if isinstance(source, Schedule) else source
    if isinstance(faults, Scalable):
        return faults
    return () if isinstance(source, Schedule) and not faults else read_case(faults)


def _symptom(report: Report) -> object:
    """Return the aspect of the finding that explains the others, or whether the test itself has failed."""
    return report.failures[0].findings[0].aspect if report.failures else bool(report.own_errors)
