"""One crash test: runs a job undisturbed, then under each case of faults, and shrinks what fails."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import shlex
import shutil
import tempfile
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from faultinject.check import check_fault
from ftruntime.protocol.errors import ConfigError

from .compare import Aspect, Comparison, Finding
from .faults import Case, Menu, as_json, describe
from .history import history_of
from .job import PATIENCE_S, STEPS, Job, program_of
from .judge import Judge, Verdict, why_unfinished
from .records import Configured, Update, weights_digest
from .report import Failure, Report
from .run import Run
from .scheduler import Scheduler
from .servers import Servers
from .submission import launch_arguments

CASES: Final = 20
SHRINK_RUNS: Final = 6  # that one failure is worth


class Outcome(NamedTuple):
    case: Case
    run: Run
    verdict: Verdict

    @property
    def aspects(self) -> frozenset[Aspect]:
        return frozenset(finding.aspect for finding in self.verdict.findings)


class CrashTest:
    """Tests ``job`` in a new temporary folder, of which ``close`` keeps only the runs that failed.

    say: gets a line of progress
    Methods raise ConfigError if the job cannot be tested, and ScheduleError for bad faults.
    """

    def __init__(self, job: Job, servers: Servers, say: Callable[[str], object] = lambda line: None) -> None:
        self.job = job
        self.report = Report()
        self._servers = servers
        self._say = say
        self._folder = Path(tempfile.mkdtemp(prefix="fthsdp-crashtest-")).resolve()
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._undisturbed: list[Run] = []
        self._known: dict[int, int] = {}

    def run(
        self,
        cases: int | Sequence[Case] = CASES,
        seed: int = 0,
        only: Collection[str] = (),
        without: Collection[str] = (),
        jobs: int = 0,
    ) -> Report:
        """Run the whole test with the given cases, or with so many drawn ones. ``jobs`` run at a time."""
        if not self.prepare():
            return self.report
        menu = self.menu(only, without)
        if not isinstance(cases, int):
            for index, fault in enumerate(itertools.chain(*cases)):
                check_fault(fault, f"faults[{index}]", menu.shape)
        elif cases and not menu.kinds:
            raise ConfigError(
                f"no fault can strike this job of {self.report.steps} steps: let it train and save more"
            )
        drawn = (menu.cases(cases, seed) if cases else []) if isinstance(cases, int) else cases
        # Other commands may listen at a fixed port.
        jobs = jobs or (2 if launch_arguments(self.job.command) is not None else 1)
        self.try_cases(drawn, jobs, menu if isinstance(cases, int) else None)
        return self.report

    def stop(self) -> None:
        """Kill the runs that other threads have under way. Those threads raise Stopped."""
        self._stopping.set()

    def close(self) -> None:
        """Delete the scratch folders of all runs but the failures."""
        kept = {failure.output.parent for failure in self.report.failures}
        for folder in set(self._folder.iterdir()) - kept if kept else [self._folder]:
            shutil.rmtree(folder, ignore_errors=True)

    def execute(self, job: Job, **settings: Any) -> Run:
        """Run ``job`` once. ``settings`` are those of ``Scheduler``."""
        folder = self._folder / str(next(self._numbers))
        return Scheduler(job, folder, self._servers, self._stopping, **settings).run()

    # -- without faults ------------------------------------------------------------------------

    def prepare(self, runs: int = 2) -> bool:
        """Run the job undisturbed. Returns False if it differs from itself or from its reference."""
        self._say("running the job undisturbed")
        first = self._execute_undisturbed(self.job)
        alone = any(isinstance(record, Configured) and not record.launched for record in first.records)
        if alone and self.job.launcher is None:
            self.job = dataclasses.replace(self.job, command=_launched(self.job.command))
            self._say(f"the script has a Trainer, so the job is: {shlex.join(self.job.command)}")
            first = self._execute_undisturbed(self.job)
        self.judge = Judge(first, self.job.tolerance)
        steps = self.judge.expected.steps
        self.report.steps = len(steps)
        self._known = {weights_digest(each): each.index for each in first.records if isinstance(each, Update)}
        cut = f" (--steps {self.job.steps})" if first.submissions[-1].cut else ""
        self._say(f"it trains {len(steps)} steps{cut}{'; running it again' * (runs > 1)}")
        self._undisturbed = [first, *(self._execute_undisturbed(self.job, seed=n) for n in range(1, runs))]
        if findings := self.judge_run(self._undisturbed[-1]).findings:
            remedy = "make it repeatable: set seeds, sort sets and file lists, or give --tolerance"
            what = f"two undisturbed runs differ; {remedy}" if runs > 1 else "no fault"
            self._fail(what, findings, self._undisturbed[-1])
        elif self.job.reference:
            self._compare_with_reference()
        return not self.report.failures

    def _execute_undisturbed(self, job: Job, **settings: Any) -> Run:
        run = self.execute(job, **settings)
        why = why_unfinished(run)
        history = history_of(run.records)
        if not why and history.trainer is None and len(history.steps) < len(history.all_steps):
            why = "it trains in several processes one after another; test each stage by itself"
        if not (why or history.steps):
            why = (
                "no step of a torch optimizer was observed; its Python must be one that has fthsdp installed"
            )
        if why:
            self._fail("no fault", [Finding(Aspect.END, None, why)], run)
            raise ConfigError(f"{shlex.join(job.command)} cannot be tested: {why} (output: {run.output})")
        return run

    def _compare_with_reference(self) -> None:
        self._say("running the job and its reference, both without shuffling")
        plain = self._execute_undisturbed(
            dataclasses.replace(self.job, command=self.job.reference), aligned=True
        )
        run = self._execute_undisturbed(self.job, aligned=True)
        expected = history_of(plain.records).steps
        steps = history_of(run.records).steps
        comparison = Comparison(expected, "the reference", self.judge.tolerance(True), other_script=True)
        if findings := comparison.first_difference(steps):
            self._fail("the job differs from its reference", findings, run)
            return
        self.report.reference = comparison.compared[Aspect.GRADIENTS]
        equal = ", ".join(aspect for aspect in Aspect if comparison.compared[aspect])
        self.report.notes.append(f"equal to the reference in {min(len(steps), len(expected))} steps: {equal}")
        if len(steps) != len(expected):
            self.report.notes.append(f"the job trains {len(steps)} steps, and the reference {len(expected)}")

    def menu(self, only: Collection[str] = (), without: Collection[str] = ()) -> Menu:
        return Menu(self._undisturbed, self.judge.expected, only, without)

    # -- with faults ---------------------------------------------------------------------------

    def try_case(self, case: Case) -> Outcome:
        """Run one case. A stall is the only finding that rests on time, so it must happen twice."""
        settings = {"faults": case, "known": self._known, "saves_optimizer": self.judge.saves_optimizer}
        run = self.execute(self.job, **settings)
        if run.submissions[-1].stalled:
            run = self.execute(self.job, **settings)
        return Outcome(case, run, self.judge_run(run))

    def judge_run(self, run: Run) -> Verdict:
        return self.judge.judge(run)

    def try_cases(self, cases: Sequence[Case], jobs: int = 1, menu: Menu | None = None) -> None:
        """Run the cases and add them to the report, also if this is interrupted.

        One failure is reported for each set of aspects that failed. With a ``menu`` it is shrunk first.
        """
        failed: dict[frozenset[Aspect], Outcome] = {}
        try:
            with self._threads(jobs) as threads:
                for number, outcome in enumerate(threads.map(self.try_case, cases), 1):
                    self._say(
                        f"case {number} of {len(cases)}: {describe(outcome.case)}: {self._count(outcome)}"
                    )
                    known = failed.get(outcome.aspects)
                    if outcome.aspects and (known is None or len(outcome.case) < len(known.case)):
                        failed[outcome.aspects] = outcome
                    else:
                        outcome.run.discard()
            for aspects, outcome in failed.items():
                failed[aspects] = outcome if menu is None else self._shrunk(outcome, menu)
        finally:
            for outcome in {each.case: each for each in failed.values()}.values():
                self._fail(describe(outcome.case), outcome.verdict.findings, outcome.run, outcome.case)

    @contextlib.contextmanager
    def _threads(self, count: int) -> Iterator[ThreadPoolExecutor]:
        threads = ThreadPoolExecutor(count)
        try:
            yield threads
        except BaseException:
            self.stop()
            raise
        finally:
            threads.shutdown(cancel_futures=True)

    def _count(self, outcome: Outcome) -> str:
        """Add a case to the report, and return its result in a few words."""
        report = self.report
        report.cases += 1
        report.failed_cases += bool(outcome.aspects)
        report.failed |= outcome.aspects
        report.exercised += outcome.verdict.exercised
        struck = sum(len(each.struck) for each in outcome.run.submissions)
        report.unstruck_cases += struck < len(outcome.case)
        if outcome.aspects:
            return f"FAILED ({', '.join(sorted(outcome.aspects))})"
        steps = {"redone": outcome.verdict.steps_redone, "caught up": outcome.verdict.steps_caught_up}
        counts = "".join(f", steps {what}: {count}" for what, count in steps.items() if count)
        return f"passed{counts}" if struck else "never struck"

    def _shrunk(self, outcome: Outcome, menu: Menu) -> Outcome:
        self._say(f"shrinking {describe(outcome.case)}")
        tried = {outcome.case}
        while len(tried) <= SHRINK_RUNS and not outcome.run.submissions[-1].stalled:
            case = next((case for case in menu.simpler(outcome.case) if case not in tried), None)
            if case is None:
                break
            tried.add(case)
            if (simpler := self.try_case(case)).aspects >= outcome.aspects:
                outcome = simpler
        return outcome

    def _fail(self, what: str, findings: list[Finding], run: Run, case: Case = ()) -> None:
        self.report.failures.append(Failure(what, findings, run.output, self.replay_command(case)))

    def replay_command(self, case: Case) -> str:
        """Return the shell command that runs ``case`` again."""
        job = self.job
        options = {
            "--faults": case and as_json(case),
            "--cases": not case and "0",
            "--resume": job.resume,
            "--reference": not case and shlex.join(job.reference),
            "--steps": job.steps != STEPS and str(job.steps),
            "--tolerance": job.tolerance is not None and str(job.tolerance),
            "--patience": job.patience_s != PATIENCE_S and f"{job.patience_s:g}",
            "--mock-gpu": job.mock_gpu,
        }
        given = [f"{name}={shlex.quote(str(value))}" for name, value in options.items() if value]
        there = "" if job.folder == Path.cwd() else f"cd {shlex.quote(str(job.folder))} && "
        return f"{there}fthsdp crashtest {' '.join(given)} -- {shlex.join(job.command)}"


def _launched(command: Sequence[str]) -> tuple[str, ...]:
    """Return the command that runs a script with a Trainer as two replicas. Raises ConfigError."""
    if not (program := program_of(command)):
        raise ConfigError("the script has a Trainer but no launcher: test it as fthsdp launch ... -- SCRIPT")
    return ("fthsdp", "launch", "--replicas", "2", "--", *program)
