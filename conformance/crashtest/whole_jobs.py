"""Runs the whole jobs of the conformance suite, several at a time, since each mostly waits for restarts."""

import contextlib
import os
import tempfile
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from conformance.broken import Broken, hold
from conformance.suite import GUARANTEES
from conformance.whole_jobs.faults import episodes
from conformance.whole_jobs.recipe import Recipe, present_submission
from faultinject import kind_of
from faultinject._situations import unmet_line
from faultinject.checker import check
from faultinject.journals.refusal import Uncheckable
from faultinject.journals.run_log import streamed_log
from ftruntime.health.failure_causes import FailureCause
from ftruntime.launch.history import read_history

from . import _schedules
from ._trial import Trial
from .faults import Case, describe
from .findings import Aspect, Finding
from .judge import FLIPS_STATE, Verdict
from .log import TestFault
from .report import Report
from .run import Run
from .scheduler import Stopped
from .servers import Servers
from .session import CaseOutcome
from .submission import run_with_forked_ranks

# Timing decides whether a fault meets its situation. A run with a finding is never repeated.
TRIES: Final = 3
LEAST_COMPARED: Final = 0.6  # of the steps
MOST_AT_A_TIME: Final = 4
INJECTED: Final = (FailureCause.KILLED, FailureCause.PREEMPTED, FailureCause.LOST_LAUNCHER)
INJECTED_ERROR: Final = "(injected)"  # in the text of each exception that a fault raises
# These need not take effect, since timing decides which replica serves a state, and GPUs may not send it.
AT_A_SOURCE: Final = ("donor_slow", "corrupt_range")
INVARIANTS: Final = {
    Aspect.SUMS: "gradient",
    Aspect.REPLICAS: "equality",
    Aspect.LOSS: "durability",
    Aspect.SAMPLES: "exactly_once",
}
# What the checker of event logs can judge without knowing the faults.
UNTIMED: Final = {
    **dict.fromkeys(("agreement", "atomicity", "single_lineage", "gradient", "fencing"), Aspect.SUMS),
    "equality": Aspect.REPLICAS,
    **dict.fromkeys(("exactly_once", "constant_batch"), Aspect.SAMPLES),
}


class _WholeJob(Trial):
    """Also checks the job's event log, and that nothing but its faults has ended a replica."""

    _idle: set[TestFault]  # the faults that have yet to take effect in a run

    def judge_run(self, run: Run) -> Verdict:
        verdict = super().judge_run(run)
        self._idle -= {fault for index, fault in enumerate(run.faults) if index not in run.idle}
        for folder in sorted(run.folder.glob("job*")):  # a fault may move the job to another folder
            verdict.findings += _other_failures(run, folder)
            verdict.findings = verdict.findings or _violations(folder)
        return verdict

    def try_case(self, case: Case) -> CaseOutcome:
        """Run and judge ``case`` once. A job that stalls only sometimes has a deadlock."""
        run = self.execute(self.job, faults=case, saves_optimizer=self.judge.saves_optimizer, **self._probes)
        return CaseOutcome(case, run, self.judge_run(run))

    def replay_command(self, case: Case) -> str:
        return "run this test again"

    def meet(self, seed: int) -> None:
        """Run the job's episodes. Raises Broken."""
        faults, situations = episodes(self.recipe, seed)
        report = self.report
        self._probes["awaits_returns"] = True
        self._idle = {fault for fault in faults if kind_of(fault) not in AT_A_SOURCE}
        unmet = situations
        if self.run_baseline():
            while (unmet or self._idle) and report.cases < TRIES and report.ok:
                self.try_cases([faults], first=report.cases + 1)
                unmet = frozenset(each for each in situations if not report.situations[each])
        for failure in report.failures:
            number = {name: number for number, name in GUARANTEES.items()}
            invariant = INVARIANTS.get(failure.findings[0].aspect, "convergence")
            came = "\n".join(
                [*map(str, failure.findings), *failure.chart, f"the job's output: {failure.output}"]
            )
            history = failure.case.split(", then ")
            raise Broken("the job trains as the plain loop does", came, history, number[invariant])
        hold(report.ok, "each run gets a verdict", report.summary())
        is_for_cpus = self.recipe.cluster != "gpu"
        hold(report.on_cpu == is_for_cpus, "the job runs on the devices under test", "it has not")
        # A step whose update is skipped has no gradients, and a kill may cut a record off.
        steps = report.steps * (1 if self.recipe.has("corrupted") else 1 + report.cases)
        came = f"it was in {report.reference} of {steps} steps"
        hold(report.reference >= LEAST_COMPARED * steps, "the job is compared with the plain loop", came)
        words = "; ".join(sorted(each.words for each in unmet))
        hold(not unmet, "the job meets its hard situations", f"none of {TRIES} runs has met these: {words}")
        idle = describe(tuple(self._idle))
        hold(not self._idle, "each fault takes effect", f"in none of {TRIES} runs have these: {idle}")


def _launch(recipe: Recipe, arguments: list[str]) -> int:
    """Launch the replicas and ranks of the present submission. The shipped start would import torch anew."""
    edited, end = recipe.at(present_submission()), arguments.index("--")
    shape = ["--replicas", str(edited.replicas), "--ranks", str(edited.ranks)]
    return run_with_forked_ranks("launch", [*arguments[:end], *shape, *arguments[end:]])


def _other_failures(run: Run, folder: Path) -> list[Finding]:
    """A replica that fails an assertion is restarted, which may leave no other trace."""
    if (history := read_history(folder / "lives")) is None:
        return [Finding(Aspect.END, None, f"the launcher has left no record of failures in {folder}")]
    lost = {fault.target().replica for fault in run.faults if kind_of(fault) == "replica_lost_for_ever"}
    outvoted = {fault.target().replica for fault in run.faults if isinstance(fault, FLIPS_STATE)}
    return [
        Finding(Aspect.END, failure.step, f"replica {failure.replica} fails by itself: {failure.reason}")
        for failure in history.failures
        if failure.code not in INJECTED and INJECTED_ERROR not in failure.reason
        if not (failure.replica in lost and failure.outcome == "given_up")
        if failure.replica not in outvoted
    ][:1]


def _violations(folder: Path) -> list[Finding]:
    try:
        found = check(streamed_log(folder)).invariants
    except Uncheckable as error:
        return [Finding(Aspect.END, None, f"its event log cannot be checked, because {error}")]
    return [
        Finding(aspect, None, f"its event log violates {name}: {violation}")
        for name, aspect in UNTIMED.items()
        if name != "constant_batch" or name in found  # an elastic job lacks it
        for violation in found[name].first[:1]
    ]


class WholeJobs:
    """Runs jobs of the suite, and keeps each result until its test asks for it.

    stops_early:  whether a failure keeps further jobs from starting, as for ``pytest -x``
    """

    def __init__(self, servers: Servers, say: Callable[[str], object], stops_early: bool = False) -> None:
        self._servers = servers
        self._say = say
        self._stops_early = stops_early
        self._results: dict[tuple[str, int, str], Exception | None] = {}
        self._has_run: set[tuple[str, str]] = set()
        self._running: set[_WholeJob] = set()
        self._lock = threading.Lock()
        self._is_stopping = False
        self._totals: dict[str, Report] = defaultdict(Report)  # of the jobs that have passed, by their device

    def check(self, name: str, jobs: Mapping[str, Recipe], seed: int, mock_gpu: str) -> None:
        """Run the job ``name``, and with it the other ``jobs`` that have not run. Raises Broken."""
        if (name, seed, mock_gpu) not in self._results:
            longest_first = sorted(jobs.items(), key=lambda item: -item[1].ranks * item[1].steps)
            new = {each: job for each, job in longest_first if (each, mock_gpu) not in self._has_run}
            self._run_together({name: jobs[name]} | new, seed, mock_gpu)
        if broken := self._results.pop((name, seed, mock_gpu)):
            raise broken

    def _run_together(self, jobs: Mapping[str, Recipe], seed: int, mock_gpu: str) -> None:
        self._is_stopping = False
        with ThreadPoolExecutor(min(MOST_AT_A_TIME, 2 * len(os.sched_getaffinity(0)))) as threads:
            try:
                list(threads.map(partial(self._run, seed=seed, mock_gpu=mock_gpu), jobs, jobs.values()))
            except BaseException:
                with self._lock:
                    self._is_stopping = True
                    for job in self._running:
                        job.stop()
                raise

    def _run(self, name: str, recipe: Recipe, seed: int, mock_gpu: str) -> None:
        launcher = partial(_launch, recipe)
        with tempfile.TemporaryDirectory(prefix=f"fthsdp-job-{name}-") as folder:
            with self._lock:
                if self._is_stopping:
                    return
                job = _WholeJob(recipe, Path(folder), self._servers, lambda line: None, mock_gpu, launcher)
                self._running.add(job)
            broken = None
            with contextlib.closing(job):
                try:
                    job.meet(seed)
                except Stopped:
                    raise
                except Exception as error:  # its own test shows it
                    broken = error
        with self._lock:
            self._running.discard(job)
            self._has_run.add((name, mock_gpu))
            self._results[name, seed, mock_gpu] = broken
            self._is_stopping |= self._stops_early and broken is not None
            if broken is None:
                self._totals["CPUs" if job.report.on_cpu else "mock GPUs" if mock_gpu else "GPUs"].add(
                    job.report
                )
        came = str(getattr(broken, "came", broken)).partition("\n")[0]  # its test may report minutes later
        self._say(f"job {name}: FAILED: {came}" if broken else f"job {name}: passed")

    def summary(self) -> Iterator[str]:
        """Yield what the jobs that have passed were compared on, and the situations that they have met."""
        for device, total in self._totals.items():
            equal = f"{total.reference:,} steps equal the plain loop's"
            yield f"on {device}: {total.cases} runs with faults; {equal}"
            yield from (f"  {name:<22}{_schedules._verdict(total, name)}" for name in _schedules.GUARANTEES)
            yield from (f"  {line}" for line in unmet_line(total.situations))
