"""Tests one job under many schedules with the same baseline runs, and sums them up by guarantee."""

import copy
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from faultinject import JobShape
from faultinject._schedule_runs import is_bad_input
from faultinject._situations import Course, unmet_line
from faultinject.check import check_fault
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import masked

from .faults import Case
from .findings import Aspect
from .job import CrashTestJob, with_launch_options
from .report import FailedCase, Report
from .servers import Servers
from .session import CrashTest
from .submission import launch_arguments, python_program
from .torchrun import torchrun_arguments

__tracebackhide__ = is_bad_input

MAX_RANKS: Final = 32  # Each is a process with the whole script, and a dry run's schedule may have thousands.
MAX_VACUOUS: Final = 10  # If a search begins with so many cases that test nothing, the job is too short.
CONVERGENCE: Final = "catch-up convergence"
# The lines of a report that show each guarantee. It has held only in the steps in which the first has.
GUARANTEES: Final = {
    "2PC consistency": (Aspect.SUMS, Aspect.REPLICAS, Aspect.LOSS),
    CONVERGENCE: (
        Aspect.GRADIENTS,
        Aspect.WEIGHTS,
        Aspect.OPTIMIZER,
        Aspect.AVERAGES,
        Aspect.OTHER,
        Aspect.GENERATORS,
        Aspect.RATES,
    ),
    "exactly-once data": (Aspect.SAMPLES,),
}


def command_for(shape: JobShape | None, command: Sequence[str]) -> tuple[str, ...]:
    """Return ``command`` as a job of ``shape``, unless it names its own size. Raises ConfigError."""
    if shape is None or not command:
        return tuple(command)
    if (ranks := shape.replicas * shape.ranks_per_replica) > MAX_RANKS:
        raise ConfigError(
            f"the schedule's job has {ranks:,} ranks, and a crash test runs each on this host: "
            f"draw it for at most {MAX_RANKS}, or use the fixture dry_run"
        )
    size = ["--replicas", str(shape.replicas), "--ranks", str(shape.ranks_per_replica)]
    if launch_arguments(command) is not None:
        return tuple(with_launch_options(command, size, []))
    program = python_program(command)
    if program is None or torchrun_arguments(command, program) is not None:
        return tuple(command)
    return ("fthsdp", "launch", *size, "--", *program)


class ScheduledTest:
    """Runs ``job`` under one case at a time. ``total`` adds up their reports."""

    def __init__(self, job: CrashTestJob, servers: Servers, say: Callable[[str], object] = print) -> None:
        self._test = CrashTest(job, servers, say)
        self._test.hastens = True
        self._baseline = self._test.report
        self._is_prepared = False
        self._refusal: ConfigError | None = None
        self._failures: list[FailedCase] = []
        self.total = Report()

    def course(self) -> Course:
        """Return what the job does without faults. Raises ConfigError."""
        if not self._is_prepared:
            try:
                self._test.prepare()
            except ConfigError as error:
                self._refusal = error
            self._is_prepared = True
            self.total.steps = self._baseline.steps
            self.total.on_cpu = self._baseline.on_cpu
        if self._refusal is not None:  # always from this line, or Hypothesis calls the test flaky
            raise self._refusal.with_traceback(None)
        return self._test.course

    def run(self, case: Case) -> Report:
        """Return the report of ``case`` alone. Raises ConfigError and ScheduleError."""
        test = self._test
        self.course()
        if self._baseline.failures or not case:
            return self._baseline
        shape = test.menu().shape
        for index, fault in enumerate(case):
            check_fault(fault, f"faults[{index}]", shape)
        test.report = copy.deepcopy(self._baseline)
        test.try_cases([case], first=self.total.cases + 1)
        test.add_advice()
        self._failures += test.report.failures
        self.total.add(test.report)
        self.total.allow(test.report.allowed)
        if self.total.is_vacuous and self.total.cases >= MAX_VACUOUS and not self._failures:
            raise ConfigError(self.total.summary())
        return test.report

    def summary(self) -> Iterator[str]:
        return summary_of(self._test.job, self.total)

    def close(self) -> None:
        """Delete the files of all runs except failed ones."""
        self._test.report = Report(failures=self._baseline.failures + self._failures)
        self._test.close()


def failure_of(report: Report) -> str:
    """Return the text of ``report`` without its table, which the findings and the summary repeat."""
    table = set(report.table())
    return "\n".join(line for line in str(report).splitlines() if line not in table)


def summary_of(job: CrashTestJob, report: Report) -> Iterator[str]:
    """Yield lines that say where ``job`` ran, on what each guarantee was checked, and what was left out."""
    if not report.cases:
        return
    command = masked(shlex.join(job.command))
    outcome = report.outcome().partition(":")[0]
    if report.on_cpu is None:  # only a Trainer gives the guarantees
        yield f"{outcome}: {command}"
        yield from report.table()
    else:
        gpus = f"mock GPUs ({job.mock_gpu})" if job.mock_gpu else "real GPUs"
        yield f"{outcome}: {command} on {'CPUs' if report.on_cpu else gpus}"
        for name, aspects in GUARANTEES.items():
            yield f"  {name:<28}{_verdict(report, name)}"
            if not report.failed:  # or they would push the failure off the screen
                shown = (aspect for aspect in aspects if report.status(aspect) != "not exercised")
                yield from (f"    {aspect.label:<26}{report.line(aspect)}" for aspect in shown)
    unmet = [] if report.failed else unmet_line(report.situations, report.steps)
    yield from (f"  {line}" for line in (report.summary(), *unmet, *report.not_tested()))


def _verdict(report: Report, guarantee: str) -> str:
    aspects = GUARANTEES[guarantee]
    if failed := [aspect.label for aspect in aspects if aspect in report.failed]:
        return f"VIOLATED: {'; '.join(failed)}"
    # Steps that only the survivors of a fault have trained say nothing about a recovery.
    checks = report.after_restart if guarantee == CONVERGENCE else report.exercised
    when = "after a recovery" if guarantee == CONVERGENCE else "after a fault"
    if not any(checks[aspect] for aspect in aspects):
        return f"not exercised: nothing was checked {when}"
    if not checks[aspects[0]]:
        return f"partly checked: no {aspects[0].label} were compared {when}"
    return report.line(aspects[0])
