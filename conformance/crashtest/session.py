"""Runs a crash test: first without faults, then with each set of faults. Failing sets are minimised."""

import contextlib
import dataclasses
import itertools
import re
import shlex
import shutil
import tempfile
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from emulator.dry_run.scratch.folder import MIRROR
from faultinject import kind_of
from faultinject._confirmation import confirmed
from faultinject.check import check_fault
from ftruntime.plain_script.names import CHECKPOINT
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.redaction import masked, masked_words

from . import records
from ._chart import chart_of
from ._haste import haste_for
from ._reference import compare_scripts
from ._situations import course_of, met_in
from .faults import Case, Menu, as_json, describe
from .findings import Aspect, Finding, matches
from .history import History, has_regular_groups, history_of
from .job import PATIENCE_S, STEPS, CrashTestJob, program_of
from .judge import Judge, Verdict, replica_left_out, why_unfinished
from .report import FailedCase, Report, Result
from .run import Run
from .samples import passes_an_epoch
from .scheduler import Scheduler
from .servers import Servers
from .submission import launch_arguments

CASES: Final = 20  # that are drawn after the sweep
SHRINK_RUNS: Final = 6  # that one failure is worth
SHRUNK: Final = 4  # different failures that are worth it
REPEATS: Final = 4  # If so many cases fail as the first and plainest has, the others would too.
KILLS: Final = ("job_killed", "crash", "launcher_killed")  # which are all the same to a job without a Trainer


class NotTested(ConfigError):
    """The test's own code has failed in the job's process, or the job writes outside its scratch folder."""


class CaseOutcome(NamedTuple):
    """Holds one test case's faults, the run of the job under those faults, and the verdict on that run."""

    case: Case
    run: Run
    verdict: Verdict
    own_error: str = ""  # The verdict is then empty.

    @property
    def aspects(self) -> frozenset[Aspect]:
        return frozenset(finding.aspect for finding in self.verdict.findings)

    @property
    def symptoms(self) -> frozenset[tuple[Aspect, str]]:
        """The failure's signature, for grouping cases: its findings without step numbers and other
        figures."""
        found = set()
        for finding in self.verdict.findings:
            text = "" if finding.step is not None else re.sub(r"\d+", "#", finding.text)
            found |= {(finding.aspect, name) for name in finding.names or [text]}
        return frozenset(found)

    def describe(self) -> str:
        """Describe the case's faults. If one struck at a file operation, name that operation too."""
        operations = {}
        faults, struck = self.run.faults, ""
        for record in self.run.records:
            if isinstance(record, records.Operation):
                operations[record.pid] = record.text
            elif isinstance(record, records.Struck) and getattr(faults[record.fault], "operation", None):
                struck = f" ({operations.get(record.pid)})"
        return describe(self.case) + struck


class CrashTest:
    """Tests ``job`` in a new temporary folder. ``close`` deletes the files of all runs except failed ones.

    say: is called with each line of progress
    hastens: a case that would wait for timeouts is first tried with shorter ones (``_haste.py``)
    Methods raise ConfigError if the job cannot be tested, and ScheduleError for bad faults.
    """

    hastens = False

    def __init__(
        self, job: CrashTestJob, servers: Servers, say: Callable[[str], object] = lambda line: None
    ) -> None:
        self.job = job
        self.report = Report()
        self._servers = servers
        self._say = say
        self._folder = Path(tempfile.mkdtemp(prefix="fthsdp-crashtest-")).resolve()
        self._numbers = itertools.count()
        self._stopping = threading.Event()
        self._undisturbed: list[Run] = []
        self._probes: dict[str, Any] = {}  # what the undisturbed job has taught about its steps

    def run(
        self,
        cases: int | Sequence[Case] | None = None,
        seed: int = 0,
        only: Collection[str] = (),
        without: Collection[str] = (),
        jobs: int = 0,
    ) -> Report:
        """Run the whole test, ``jobs`` cases at a time.

        cases: the cases to run, or how many. Given a number, up to half are fixed cases from ``Menu.sweep``
               and the rest are random. None runs all fixed cases and ``CASES`` random ones
        """
        if not self.prepare():
            return self.report
        menu = self.menu(only, without)
        # Other commands may listen at a fixed port.
        jobs = jobs or (2 if launch_arguments(self.job.command) is not None else 1)
        if cases is None or isinstance(cases, int):
            self.try_cases(self._choose(menu, cases, seed), jobs, menu)
        else:
            for index, fault in enumerate(itertools.chain(*cases)):
                check_fault(fault, f"faults[{index}]", menu.shape)
            self.try_cases(cases, jobs)
        self.add_advice()
        return self.report

    def add_advice(self) -> None:
        """Add the notes on ``--allow`` to the report, after its last case."""
        if self.report.failed == {Aspect.OTHER}:
            self.report.notes.append(
                "the updates were equal, but the state that differs may matter in a longer job: save it, or "
                "if it is only logged, name it with --allow"
            )
        for pattern in self.job.allow if self.report.cases else ():
            named = (
                (each.aspect, name) for each in self.report.allowed for name in each.names or [each.text]
            )
            if not any(matches(pattern, *each) for each in named):
                self.report.notes.append(f"--allow {shlex.quote(pattern)} matches no difference")

    def _choose(self, menu: Menu, count: int | None, seed: int) -> list[Case]:
        if count == 0:
            return []
        if not menu.kinds:
            raise ConfigError(
                f"no fault can strike this job of {self.report.steps} steps: let it train and save more"
            )
        sweep = menu.sweep()
        if "job_killed" in menu.kinds and not any(getattr(case[0], "operation", 0) for case in sweep):
            self.report.notes.append("no file of a checkpoint was recognised, so no save is interrupted")
        if count is None:
            return sweep + menu.cases(CASES, seed, taken=sweep)
        taken = sweep[: count // 2]
        if len(taken) < len(sweep):
            self.report.notes.append(
                f"--cases {count} covers {len(taken)} of the {len(sweep)} standard kill points; "
                "leave it out to run all"
            )
        return taken + menu.cases(count - len(taken), seed, taken=taken)

    def stop(self) -> None:
        """Kill the runs that other threads have under way. Those threads raise Stopped."""
        self._stopping.set()

    def close(self) -> None:
        """Delete the scratch folders of all runs but the failures."""
        kept = {failure.output.parent for failure in self.report.failures}
        for folder in set(self._folder.iterdir()) - kept if kept else [self._folder]:
            shutil.rmtree(folder, ignore_errors=True)

    def execute(self, job: CrashTestJob, **settings: Any) -> Run:
        """Run ``job`` once. ``settings`` are those of ``Scheduler``."""
        folder = self._folder / str(next(self._numbers))
        return Scheduler(job, folder, self._servers, self._stopping, **settings).run()

    # -- without faults ------------------------------------------------------------------------

    def prepare(self, runs: int = 2) -> bool:
        """Run the job without faults. Returns False if runs differ from each other or the reference."""
        self._say("running the job without faults, as the baseline")
        given = self.job
        first = self._execute_undisturbed(self.job)
        alone = any(isinstance(each, records.Configured) and not each.launched for each in first.records)
        if alone and self.job.launcher is None:
            self.job = dataclasses.replace(self.job, command=_launched(self.job.command))
            self._say(f"the script has a Trainer, so the job is: {_shown(self.job.command)}")
            first = self._execute_undisturbed(self.job)
        if not has_regular_groups(first.records):
            self._probes["grouped"] = False
            self._say("its optimizers take turns unevenly, so each of their steps counts as an update")
            first = self._execute_undisturbed(self.job, **self._probes)
        self.judge = Judge(first, self.job.tolerance, self.job.allow)
        steps = self.judge.expected.steps
        self.report.steps = len(steps)
        if trainer := self.judge.expected.trainer:
            self.report.on_cpu = trainer.on_cpu
        self.report.left_out |= _unreached(first, self.judge.expected)
        cut = f" (--steps {self.job.steps})" if first.submissions[-1].cut else ""
        repeat = "; running it again, to check that it is repeatable" if runs > 1 else ""
        self._say(f"it trains {len(steps)} steps{cut}{repeat}")
        self._probes["last_step"] = 0 if cut else len(steps)
        again = [self._execute_undisturbed(self.job, seed=n, **self._probes) for n in range(1, runs)]
        self._undisturbed = [first, *again]
        self._learn_from_undisturbed()
        self.course = course_of(first, self.judge.expected, self.menu().shape)
        if findings := self.judge_run(self._undisturbed[-1]).findings:
            if own := _own_error(self._undisturbed[-1]):
                raise NotTested(f"{_shown(self.job.command)} was {own}")
            remedy = (
                "make it repeatable: seed its own generators, sort sets and file lists, or give --tolerance"
            )
            differs = runs > 1 and not self.judge.judge(first).findings
            what = f"two baseline runs differ; {remedy}" if differs else "no fault"
            self._fail(what, findings, self._undisturbed[-1])
        elif self.job.reference:
            self._compare_with_reference(given)
        return not self.report.failures

    def _learn_from_undisturbed(self) -> None:
        first, *others = self._undisturbed
        updates = [record for record in first.records if isinstance(record, records.Update)]
        self._probes["known"] = {records.weights_digest(update): update.index for update in updates}
        warm_ups = (record.steps for record in first.records if isinstance(record, records.WarmedUp))
        self._probes["warm_up"] = max(warm_ups, default=0)
        for run in others:
            self.judge.learn_from(run)
        leeway = self.judge.leeway
        self.report.unjudged = sorted(leeway.unsteady.union(*(update.unread for update in updates)))
        self.report.unjudged_exports = self.judge.exported.unjudged
        tolerance = max((by_step[-1] for (_, name), by_step in leeway.noise.items() if not name), default=0.0)
        if tolerance > self.judge.tolerance(False):
            note = f"the baseline runs round differently, so the tolerance rises to {tolerance:.2g}"
            self.report.notes.append(note)

    def _execute_undisturbed(self, job: CrashTestJob, **settings: Any) -> Run:
        run = self.execute(job, **settings)
        self.report.left_out |= _left_out(run)
        self.report.notes += [line for line in run.notes.lines if line not in self.report.notes]
        why = why_unfinished(run)
        if outside := run.notes.refusal(has_failed=bool(why)) or _saves_remotely(run):
            raise NotTested(f"{_shown(job.command)} was not tested: {outside}")
        history = history_of(run.records)
        if not why and history.trainer is None and len(history.steps) < len(history.all_steps):
            why = "it trains in several processes one after another; test each stage by itself"
        if not (why or history.steps):
            why = "no step of a torch optimizer was observed"
            reads = (Path(each.path) for each in run.records[::-1] if isinstance(each, records.Read))
            if read := next(reads, None):
                why = f"it reads {read.name} and trains no step: move the checkpoints of an earlier run away"
        if why and (own := _own_error(run)):
            raise NotTested(f"{_shown(job.command)} was {own}")
        if why:
            self._fail("no fault", [Finding(Aspect.END, None, why)], run)
            raise ConfigError(f"{_shown(job.command)} cannot be tested: {why} (output: {run.output})")
        return run

    def _compare_with_reference(self, given: CrashTestJob) -> None:
        """``given`` is the job before the test has chosen its replicas, which multiply its batch."""
        self._say("running the job and its reference, both with the same order of shuffled data")
        plain = self._execute_undisturbed(dataclasses.replace(given, command=given.reference), aligned=True)
        expected = history_of(plain.records).steps
        leeway = self.judge.leeway
        for job in dict.fromkeys((self.job, given)):
            run = self._execute_undisturbed(job, aligned=True)
            found = compare_scripts(
                history_of(run.records).steps, expected, self.judge.tolerance(True), leeway
            )
            if not found.has_other_batch:
                break
        self.report.allow([each for each in found.findings if leeway.is_allowed(each)])
        if findings := [each for each in found.findings if not leeway.is_allowed(each)]:
            self._fail("the job differs from its reference", findings, run)
            return
        self.report.reference = len(found.held[Aspect.GRADIENTS])
        equal = ", ".join(aspect.label for aspect in Aspect if found.held[aspect])
        alone = "" if job is self.job else ", as one replica"
        self.report.notes.append(f"equal to the reference in {self.report.reference} steps{alone}: {equal}")
        self.report.notes += found.notes

    def menu(self, only: Collection[str] = (), without: Collection[str] = ()) -> Menu:
        return Menu(self._undisturbed, self.judge.expected, only, without)

    # -- with faults ---------------------------------------------------------------------------

    def try_case(self, case: Case) -> CaseOutcome:
        """Run and judge one case. If the job stalls or a replica never returns, the case is run once more,
        because that may be an accident of timing."""
        settings = {"faults": case, "saves_optimizer": self.judge.saves_optimizer, **self._probes}
        if self.hastens and (haste := haste_for(case, self._undisturbed[-1], self.course.chunk_s)) < 1:
            hasty = dataclasses.replace(self.job, patience_s=haste * self.job.patience_s)
            run = self.execute(hasty, haste=haste, **settings)
            if not (verdict := self.judge_run(run)).findings:
                return CaseOutcome(case, run, verdict)
            self._say(f"{describe(case)}: it fails with short timeouts; running it with the job's own")
            run.discard()
        run = self.execute(self.job, **settings)
        if run.submissions[-1].stalled or replica_left_out(run):
            self._say(f"{describe(case)}: the job has not recovered; running it again")
            run = self.execute(self.job, **settings)
        verdict = self.judge_run(run)
        if verdict.findings and (own := _own_error(run)):
            return CaseOutcome(case, run, Verdict(), own)
        return CaseOutcome(case, run, verdict)

    def judge_run(self, run: Run) -> Verdict:
        return self.judge.judge(run)

    def try_cases(
        self, cases: Sequence[Case], jobs: int = 1, menu: Menu | None = None, first: int = 0
    ) -> None:
        """Run the cases and add them to the report, also if this is interrupted.

        Cases with the same symptoms are reported as one failure. If the fault generator ``menu`` is given, it
        is used to minimise the failing case first, and cases that contain a failed one are skipped.
        A search that does not know its length gives the number of the ``first`` case, and gets one line each.
        """
        failed: dict[frozenset[tuple[Aspect, str]], CaseOutcome] = {}
        alike: dict[frozenset[tuple[Aspect, str]], list[str]] = defaultdict(list)
        doubts: dict[frozenset[tuple[Aspect, str]], str] = {}
        broken: list[set[object]] = []
        seen: dict[Case, object] = {}
        skipped = 0

        def unless_alike(case: Case) -> CaseOutcome | None:
            if menu is not None and any(each <= self._recoveries(case) for each in broken):
                return None
            # State that has changed no update hides nothing that the other cases could find.
            if (outcome := self.try_case(case)).aspects - {Aspect.OTHER}:
                seen[case] = outcome.symptoms
                always = list(seen.values()).count(seen.get(cases[0])) >= REPEATS
                broken.append(set() if always else self._recoveries(case))
            return outcome

        try:
            with self._threads(jobs) as threads:
                for number, outcome in enumerate(threads.map(unless_alike, cases), first or 1):
                    if outcome is None:
                        skipped += 1
                        continue
                    total = "" if first else f" of {len(cases)}"
                    self._say(f"case {number}{total}: {outcome.describe()}: {self._count(outcome)}")
                    if (known := failed.get(outcome.symptoms)) is None and outcome.aspects and not first:
                        replay = f"replay: {self.replay_command(outcome.case)}"
                        for line in (*outcome.verdict.findings, replay):
                            self._say(f"  {line}")
                    alike[outcome.symptoms].append(outcome.describe())
                    if outcome.aspects and (known is None or len(outcome.case) < len(known.case)):
                        failed[outcome.symptoms] = outcome
                    else:
                        outcome.run.discard()
            if menu is not None:
                for symptoms in list(failed)[:SHRUNK]:
                    failed[symptoms], doubts[symptoms] = self._shrunk(failed[symptoms], menu)
        finally:
            if skipped:
                why = "they would fail in the same way"
                self.report.notes.append(f"{skipped} of the {len(cases)} planned cases were skipped: {why}")
            for symptoms, outcome in failed.items():
                self._fail(outcome.describe(), outcome.verdict.findings, outcome.run, outcome.case)
                self.report.failures[-1].alike = [
                    case for case in alike[symptoms] if case != outcome.describe()
                ]
                self.report.failures[-1].doubt = doubts.get(symptoms, "")
                self.report.failed |= outcome.aspects

    def _recoveries(self, case: Case) -> set[object]:
        """Return what the job must recover from in ``case``, without the steps and ranks."""
        found: set[object] = set()
        for fault in case:
            kind = kind_of(fault)
            if getattr(fault, "operation", None):  # Each leaves other files behind.
                found.add(fault)
            elif kind in KILLS and self.judge.expected.trainer is None:
                found.add(("a restart", fault.point == records.SAVING))
            else:
                found.add((kind, *(getattr(fault, name, "") for name in ("order", "folder", "damage"))))
        return found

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

    def _count(self, outcome: CaseOutcome) -> str:
        """Add a case to the report, and return its result in a few words."""
        report = self.report
        report.cases += 1
        report.failed_cases += bool(outcome.aspects)
        report.failed |= outcome.aspects
        report.exercised += outcome.verdict.exercised
        idle = [kind_of(outcome.case[index]) for index in sorted(outcome.run.idle)]
        report.unstruck_cases += bool(idle and not outcome.aspects)
        verdict = outcome.verdict
        report.recovered += verdict.steps_recovered
        report.after_restart += verdict.after_restart
        if not outcome.aspects:  # or else its findings say why
            report.uncompared += verdict.uncompared
        report.left_out |= _left_out(outcome.run)
        met = met_in(outcome.run, self.course, self.judge.expected.trainer is not None)
        report.situations.update({each.value: min(count, 1) for each, count in met.items()})
        report.allow(verdict.allowed)
        report.note_harmless(verdict.harmless)
        replay = self.replay_command(outcome.case)
        tested = not (idle or outcome.own_error)
        report.results.append(Result(outcome.describe(), verdict.findings, verdict.allowed, tested, replay))
        if outcome.own_error:
            report.own_errors.append(outcome.own_error)
            return outcome.own_error
        if outcome.aspects:
            return f"FAILED ({'; '.join(each.label for each in sorted(outcome.aspects))})"
        if idle:
            return f"not tested: {' and '.join(idle)} never took effect"
        steps = {"trained again": verdict.steps_redone, "caught up": verdict.steps_caught_up}
        counts = ", ".join(f"{n} step{'s' * (n > 1)} {what}" for what, n in steps.items() if n)
        return f"passed ({counts})" if counts else "passed"

    def _shrunk(self, outcome: CaseOutcome, menu: Menu) -> tuple[CaseOutcome, str]:
        """Return the outcome of the simplest case that fails alike, and any doubt that it fails again."""
        self._say(f"shrinking the failed case to a simpler one: {describe(outcome.case)}")
        first = outcome
        tried = {outcome.case}
        while len(tried) <= SHRINK_RUNS and not outcome.run.submissions[-1].stalled:
            case = next((case for case in menu.simpler(outcome.case) if case not in tried), None)
            if case is None:
                break
            tried.add(case)
            if (simpler := self.try_case(case)).symptoms == outcome.symptoms:
                outcome = simpler
        if outcome is first:
            return outcome, ""

        def fails_again(again: Case) -> bool:
            return self.try_case(again).symptoms == first.symptoms

        # The simpler case may have failed by an accident of timing.
        kept, doubt = confirmed((outcome.case, first.case), fails_again)
        return outcome if kept == outcome.case else first, doubt

    def _fail(self, what: str, findings: list[Finding], run: Run, case: Case = ()) -> None:
        chart = chart_of(run, self.judge.expected, findings) if case else []
        failure = FailedCase(what, findings, run.output, self.replay_command(case), chart=chart)
        self.report.failures.append(failure)

    def replay_command(self, case: Case) -> str:
        """Return the shell command that runs ``case`` again."""
        job = self.job
        options = {
            "--faults": case and as_json(case),
            "--cases": not case and "0",
            "--resume": masked(job.resume),
            "--reference": not case and _shown(job.reference),
            "--steps": job.steps != STEPS and str(job.steps),
            "--tolerance": job.tolerance is not None and str(job.tolerance),
            "--patience": job.patience_s != PATIENCE_S and f"{job.patience_s:g}",
            "--mock-gpu": job.mock_gpu,
        }
        given = [f"{name}={shlex.quote(str(value))}" for name, value in options.items() if value]
        given += [f"--allow={shlex.quote(pattern)}" for pattern in job.allow]
        there = "" if job.folder == Path.cwd() else f"cd {shlex.quote(str(job.folder))} && "
        return f"{there}fthsdp crashtest {' '.join(given)} -- {_shown(job.command)}"


def _shown(command: Sequence[str]) -> str:
    return shlex.join(masked_words(command))


def _saves_remotely(run: Run) -> str:
    """Return why a job cannot be tested whose only checkpoints are uploads, which are dropped, or ""."""
    mirror = run.folder / MIRROR
    has_files = any(
        isinstance(each, records.Wrote) and Path(each.path).is_relative_to(mirror) for each in run.records
    )
    uploads = [target for target in run.notes.dropped if CHECKPOINT.search(target)]
    if not uploads or has_files or run.last_checkpoint:
        return ""
    return f"it saves to {uploads[0]}, and uploads are dropped; give it a relative path"


def _left_out(run: Run) -> set[str]:
    return {record.part for record in run.records if isinstance(record, records.LeftOut)}


def _unreached(baseline: Run, history: History) -> set[str]:
    """Return the parts of the script that the baseline run has ended before."""
    steps, is_cut = len(history.steps), baseline.submissions[-1].cut
    found = {f"steps after the first {steps}, where the test stops the job (--steps)"} if is_cut else set()
    if (history.trainer.has_epochs if history.trainer else is_cut) and not passes_an_epoch(history):
        found.add(f"the end of an epoch, which these {steps} steps do not pass (give the script less data)")
    return found


def _own_error(run: Run) -> str:
    errors = (record.text for record in run.records if isinstance(record, records.ProbeFailed))
    return next((f"not tested, because fthsdp's own probe failed: {text}" for text in errors), "")


def _launched(command: Sequence[str]) -> tuple[str, ...]:
    """Return the command that runs a script with a Trainer as two replicas. Raises ConfigError."""
    if not (program := program_of(command)):
        raise ConfigError("the script has a Trainer but no launcher: test it as fthsdp launch ... -- SCRIPT")
    return ("fthsdp", "launch", "--replicas", "2", "--", *program)
