"""Judges one run of a job against the undisturbed one. It reads only records, and no times."""

from __future__ import annotations

import dataclasses
import errno
import math
import os
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Final

from faultinject import vocabulary as v
from ftruntime.launch.ranks.error_output import ERROR_LINE
from ftruntime.observe import short

from . import compare, noise
from .averages import moving_averages
from .checkpoints import exports, has_content, kind_of_file, saves, saves_optimizer
from .compare import Comparison, scheduled_rate_differs, whereabouts
from .findings import Aspect, Finding, Leeway
from .history import History, Step, history_of
from .records import AWAITED_STEPS, Ended, Read, Refused, Saved, Struck, Update, Wrote
from .restores import Restores, replicas_differ
from .run import Run
from .samples import has_trained_all_epochs, ledger_faults, repeated_after_restart, repeats_samples
from .sums import wrong_sum

UNDISTURBED: Final = "the undisturbed job"
LOST: Final = "the steps that were lost"
DISK_FAULTS: Final = v.DiskFull | v.CheckpointDamaged | v.CheckpointUnreadable
# A launched job must survive every other fault without a new submission.
MAY_END_A_JOB: Final = (
    v.JobKilled | v.LauncherKilled | v.Notice | v.DiskFull | v.CheckpointUnreadable
    | v.ReplicaLostForEver | v.ScaleDown
)  # fmt: skip
SPOILS_A_STEP: Final = v.NanGradient | v.InfGradient | v.CorruptGradient  # its update is rightly another


@dataclass
class Verdict:
    """What one run has shown. ``exercised`` counts the checks that were made after a fault and could fail.

    allowed: the findings that ``--allow`` covers
    """

    findings: list[Finding] = field(default_factory=list)
    allowed: list[Finding] = field(default_factory=list)
    exercised: Counter[Aspect] = field(default_factory=Counter)
    steps_recovered: int = 0  # that followed a fault, and so could have been compared
    steps_redone: int = 0
    steps_caught_up: int = 0  # that a replica has applied without computing them


def last_error(run: Run) -> str:
    """Return the most telling line of the last submission's output."""
    refused = [record.path for record in run.records if isinstance(record, Refused)]
    tail = run.output.read_bytes()[-(1 << 18) :].decode(errors="replace").rpartition("--- submission")[2]
    if path := next((path for path in refused if path in tail), ""):
        return f"it writes to {path}, outside the scratch folder; give it a relative path"
    lines = [line.strip() for line in tail.splitlines()[1:] if line.strip()]
    errors = [found[1] for line in lines if (found := ERROR_LINE.match(line))]
    own = [error for error in errors if "ChildFailedError" not in error]  # torchrun's says nothing
    return short((own or lines or ["it printed nothing"])[-1])


def why_unfinished(run: Run) -> str:
    """Return why the job did not reach its end, or ""."""
    last = run.submissions[-1]
    if last.stalled:
        return f"the job stands still (--patience); its last message: {last_error(run)}"
    if last.status and not last.cut:
        return f"the job exits with status {last.status}: {last_error(run)}"
    return ""


def _was_caught_up(step: Step) -> bool:
    updates = (view.first for view in step.views.values())
    return any(update.shares and update.replica not in update.shares for update in updates)


def newest_save(run: Run) -> int:
    return max([run.last_checkpoint, *(record.step for record in run.records if isinstance(record, Saved))])


class Judge:
    """Knows the undisturbed run of a job. ``tolerance``: None chooses one that fits the job."""

    def __init__(self, undisturbed: Run, tolerance: float | None = None, allowed: Sequence[str] = ()) -> None:
        self.undisturbed = undisturbed
        self.expected = history_of(undisturbed.records)
        self.saves_optimizer = saves_optimizer(undisturbed.records)
        self._tolerance = tolerance
        self._exports = exports(undisturbed.records, undisturbed.folder)
        steps = self.expected.steps
        self._averages = moving_averages(steps)
        paths = (
            name for step in steps for part in ("objects", "generators") for name in step.view.tensors(part)
        )
        self.leeway = Leeway(
            allowed=tuple(allowed),
            unsteady=frozenset(noise.unshared(steps)),
            idle=noise.idle_generators(steps),
            paths=frozenset(paths),
        )

    def learn_from(self, second: Run) -> None:
        """Allow what differs in a second undisturbed run, as long as it may be rounding."""
        steps = self._same_plans(second, history_of(second.records), self.expected.steps)
        unsteady = self.leeway.unsteady | frozenset(noise.unrepeatable(self.expected.steps, steps))
        self.leeway = dataclasses.replace(self.leeway, unsteady=unsteady)
        self._exports &= exports(second.records, second.folder)
        if self._tolerance is None:
            comparison = self._comparison(self.expected.steps, UNDISTURBED)
            comparison.differences(steps)
            tolerances = noise.tolerances(comparison.measured, len(self.expected.steps))
            self.leeway = dataclasses.replace(self.leeway, noise=tolerances)

    def tolerance(self, other_order: bool) -> float:
        """Return the tolerance for a run that may add its numbers in another order."""
        if self._tolerance is not None:
            return self._tolerance
        coarse = any(step.view.first.coarse for step in self.expected.steps)
        if other_order:
            return compare.OTHER_ORDER_COARSE if coarse else compare.OTHER_ORDER
        return compare.SAME_ORDER

    def judge(self, run: Run) -> Verdict:
        """Check everything that was observed. The findings that explain the others come first."""
        history = history_of(run.records, self.expected)
        recovered = self._recovered_steps(run, history)
        verdict = Verdict(
            steps_recovered=len(recovered),
            steps_redone=len(history.all_steps) - len(history.steps),
            steps_caught_up=sum(map(_was_caught_up, recovered)),
        )
        held: dict[Aspect, set[Step]] = defaultdict(set)
        findings = list(self._losses(run, history, verdict))
        findings += _each_once(self._differences(run, history, held))
        findings += _not_finite(run, history)
        findings += self._bad_end(run, history)
        checks = list(_output_and_orders(run, history)) if history.trainer else []
        findings += [Finding(Aspect.OPERATOR, None, problem) for problem in checks if problem]
        for finding in dict.fromkeys(findings):
            (verdict.allowed if self.leeway.is_allowed(finding) else verdict.findings).append(finding)
        verdict.exercised.update({aspect: len(steps & set(recovered)) for aspect, steps in held.items()})
        verdict.exercised[Aspect.OPERATOR] += checks.count("")
        verdict.exercised[Aspect.END] += run.was_disturbed and any(each.struck for each in run.submissions)
        return verdict

    def _differences(self, run: Run, history: History, held: dict[Aspect, set[Step]]) -> Iterator[Finding]:
        """Compare each step with all that it must equal, and add those that do to ``held``."""
        restores = Restores(history, run.records, self.leeway)
        if history.trainer is not None:
            yield from restores.findings()
        for step in history.all_steps:
            if unequal := replicas_differ(step, self.leeway):
                yield from unequal
                if not all(map(self.leeway.is_allowed, unequal)):
                    break  # all else will differ from now on
            elif sum(view.is_complete for view in step.views.values()) > 1:
                held[Aspect.REPLICAS].add(step)
        comparable = self._same_plans(run, history, self.expected.steps)
        compared: list[Restores | Comparison] = [restores]
        for name, expected, steps in [
            (UNDISTURBED, self.expected.steps, comparable),
            *self._redone(run, history),
        ]:
            comparison = self._comparison(expected, name)
            yield from comparison.differences(steps)
            compared.append(comparison)
        for each in compared:
            for aspect, equal in each.held.items():
                held[aspect] |= equal
        if history.trainer is not None:
            yield from ledger_faults(run, history)
            yield from _wrong_sums(history.all_steps, history.trainer.rounds_sums, held[Aspect.SUMS])
        if others := history.steps[len(comparable) :]:
            yield from self._broken_promises(run, history)
            if history.trainer or not repeats_samples(self.expected):
                held[Aspect.SAMPLES].update(step for step in others if step.batches)
            yield from self._scheduled_rates(history, others, held[Aspect.RATES])

    def _comparison(self, expected: Sequence[Step], name: str) -> Comparison:
        tolerance = self.tolerance(self._may_reorder())
        return Comparison(expected, name, tolerance, leeway=self.leeway, averages=self._averages)

    def _redone(self, run: Run, history: History) -> Iterator[tuple[str, list[Step], list[Step]]]:
        """Yield the lost steps of each restart that began from a state unlike the undisturbed job's, and the
        steps that must repeat them."""
        for before, first in _restarts(history):
            lost = before.path()
            if first not in history.steps or not 0 < first.number < len(lost):
                continue
            if lost[first.number].parent is first.parent and self._has_left_undisturbed(run, history, first):
                steps = self._same_plans(run, history, lost, history.steps.index(first))
                yield LOST, lost, steps

    def _has_left_undisturbed(self, run: Run, history: History, step: Step) -> bool:
        if self.leeway.noise:
            return True
        if history.trainer is None:
            return step.parent is not None and step.parent.number > step.parent.view.first.index
        return step not in self._same_plans(run, history, self.expected.steps)

    def _recovered_steps(self, run: Run, history: History) -> list[Step]:
        """Return the steps that show a recovery: after a fault, or without a Trainer after a real restart."""
        if history.trainer is not None or history.is_elastic:
            first = _first_onset(run, set(range(len(run.faults))) - run.idle)
            later = [step for step in history.steps if step.place > first]
            earlier = {record.start for record in run.records[:first]}
            return [step for step in later if history.trainer or step.views.keys() - earlier]
        return [step for step in history.steps if step.number > step.view.first.index]

    def _may_reorder(self) -> bool:
        """Two numbers have one sum. With more, replicas and DistributedDataParallel's buckets decide."""
        trainer = self.expected.trainer
        return bool(trainer and trainer.replicas > 1) or self.expected.steps[0].view.first.world > 2

    def _same_plans(self, run: Run, history: History, others: Sequence[Step], first: int = 0) -> list[Step]:
        """Return the steps from ``first`` until an elastic job was rightly given other samples than in
        ``others``."""
        trainer = history.trainer
        spoilt = _first_spoiling(run)
        unspoilt = [step for step in history.steps[first:] if step.place < spoilt]
        if trainer is None:
            return [] if history.is_elastic else unspoilt
        constant = trainer.constant_batch and not _has_skipped(run)

        def same_plan(step: Step) -> bool:
            if step.number >= len(others):
                return False
            expected = others[step.number].view.first
            if trainer.seeds_by_lineage and step.view.first.draws and expected.base != step.view.first.base:
                return False
            return constant or expected.shares == step.view.first.shares

        return list(takewhile(same_plan, unspoilt))

    # -- what an elastic job promises ----------------------------------------------------------

    def _scheduled_rates(self, history: History, steps: Sequence[Step], held: set[Step]) -> Iterator[Finding]:
        """A rate depends only on the step, unless a hook sets it. After an update it is still that of the
        lost step that began with the same state."""
        if history.trainer is None or "before" in history.trainer.hooks:
            return
        for step in steps:
            if history.trainer.hooks:
                others = [
                    each for each in history.all_steps if each.parent is step.parent and each is not step
                ]
            else:
                others = self.expected.steps[step.number :]
            if others and others[0].number == step.number:
                name = LOST if history.trainer.hooks else UNDISTURBED
                text = scheduled_rate_differs(step, others[0], name)
                if text:
                    yield Finding(Aspect.RATES, step.number, text, ("lr",))
                elif text is not None:
                    held.add(step)

    def _broken_promises(self, run: Run, history: History) -> Iterator[Finding]:
        expected = sum((step.samples for step in self.expected.steps), Counter[int]())
        if history.trainer is None:
            yield from repeated_after_restart(history, self.expected)
            return
        shares = {ranges: rows for step in self.expected.steps for ranges, rows in step.shares.items()}
        for step in history.steps:
            for ranges, rows in step.shares.items():
                random = history.trainer.seeds_by_lineage and step.view.first.draws
                if not random and sorted(rows) != sorted(shares.get(ranges, rows)):
                    found = whereabouts(Counter(r for batch in rows for r in batch), self.expected.steps, 0)
                    text = f"the samples at {list(ranges[0])} of the ledger are not those of {UNDISTURBED}"
                    yield Finding(Aspect.SAMPLES, step.number, f"{text}, but {found}")
        trained = sum((step.samples for step in history.steps), Counter[int]())
        observed = all(step.batches for step in (*history.steps, *self.expected.steps))
        if observed and trained != expected and not _has_skipped(run) and self._ends_with_data(run, history):
            counts = f"{(trained - expected).total()} more and {(expected - trained).total()} fewer"
            yield Finding(Aspect.SAMPLES, None, f"its epochs have {counts} samples than {UNDISTURBED}'s")

    def _ends_with_data(self, run: Run, history: History) -> bool:
        """Return whether both runs trained all their epochs."""
        finished = not any(
            each.submissions[-1].cut or why_unfinished(each) for each in (run, self.undisturbed)
        )
        return finished and all(map(has_trained_all_epochs, (history, self.expected)))

    # -- lost steps ----------------------------------------------------------------------------

    def _losses(self, run: Run, history: History, verdict: Verdict) -> Iterator[Finding]:
        """Check each restart and rollback against the checkpoints that were complete by then."""
        for before, step in _restarts(history):
            if history.trainer is not None:
                needed, reason = _needed_step(run, before, step)
            else:
                needed, reason = _needed_by_plain_job(run, history, step, self.saves_optimizer)
            if step.number < needed:
                text = f"the job goes back from step {before.number + 1} to step {step.number}, {reason}"
                yield Finding(Aspect.LOSS, None, text)
            else:
                verdict.exercised[Aspect.LOSS] += needed > 0

    # -- the end -------------------------------------------------------------------------------

    def _bad_end(self, run: Run, history: History) -> Iterator[Finding]:
        if why := why_unfinished(run):
            yield Finding(Aspect.END, None, why)
            return
        for number, each in enumerate(run.submissions[:-1] if history.trainer else ()):
            if not (each.has(MAY_END_A_JOB) or each.damaged or (each.stopped and each.status == 0)):
                yield Finding(Aspect.END, None, f"submission {number + 1} fails with status {each.status}")
        if text := replica_left_out(run):
            yield Finding(Aspect.END, None, text)
        done = history.steps[-1].number + 1 if history.steps else 0
        wanted = len(self.expected.steps)
        if run.submissions[-1].cut:
            return
        if done != wanted and not has_trained_all_epochs(history):
            yield Finding(
                Aspect.END, None, f"the job ends after {done} steps, and {UNDISTURBED} after {wanted}"
            )
        elif newest_save(self.undisturbed) == wanted and newest_save(run) < done:
            text = f"the job exits with status 0 after {done} steps, but only {newest_save(run)} are saved"
            yield Finding(Aspect.LOSS, None, text)
        written = [Path(record.path) for record in run.records if isinstance(record, Wrote)]
        # A folder may be named after the time.
        left = {(kind_of_file(path.parent), path.name) for path in written if has_content(path)}
        for path in sorted(run.folder / each for each in self._exports):
            if (kind_of_file(path.parent), path.name) not in left:
                text = f"the job ends without {path.name}, which {UNDISTURBED} writes after its last step"
                yield Finding(Aspect.END, None, text)


def _wrong_sums(steps: Sequence[Step], is_rounded: bool, held: set[Step]) -> Iterator[Finding]:
    for step in steps:
        if text := wrong_sum(step, is_rounded):
            yield Finding(Aspect.SUMS, step.number, text)
        elif text is not None:
            held.add(step)


def replica_left_out(run: Run) -> str:
    """Return which replica has crashed and never returned, although the others have waited for it, or ""."""
    crashes = [record for record in run.records if isinstance(record, Struck)]
    if len(run.faults) != 1 or not isinstance(run.faults[0], v.Crash) or not crashes or run.submissions[1:]:
        return ""
    crash = crashes[0]
    later = run.records[run.records.index(crash) :]
    states = [each for each in later if isinstance(each, Update | Ended) and each.start != crash.start]
    steps = {each.step for each in states if isinstance(each, Update) and each.shares}
    if len(steps) <= AWAITED_STEPS or any(each.replica == crash.replica for each in states):
        return ""
    return f"replica {crash.replica} never returns, although the job trains {len(steps)} more steps"


def _each_once(findings: Iterator[Finding]) -> Iterator[Finding]:
    """Leave out the findings that name nothing new, because several comparisons can see one difference."""
    seen: set[tuple[Aspect, str]] = set()
    for finding in findings:
        names = {(finding.aspect, name) for name in finding.names or [""]}
        if not names <= seen:
            yield finding
        seen |= names


def _first_spoiling(run: Run) -> int:
    """Return the place among the records from which a fault has spoilt a gradient, or their end."""
    spoiling = {index for index, fault in enumerate(run.faults) if isinstance(fault, SPOILS_A_STEP)}
    return _first_onset(run, spoiling)


def _first_onset(run: Run, faults: Collection[int]) -> int:
    """Return the place among the records at which the first of these faults has struck, or their end."""
    for place, record in enumerate(run.records):
        if isinstance(record, Struck) and record.fault in faults:
            return place
    return len(run.records)


def _not_finite(run: Run, history: History) -> Iterator[Finding]:
    """A gradient that is not finite must never reach the weights."""
    spoilt = _first_spoiling(run)
    for step in (step for step in history.steps if step.place > spoilt):
        weights = step.view.tensors("weights")
        if names := tuple(name for name, each in weights.items() if not math.isfinite(sum(each.sketch))):
            yield Finding(
                Aspect.WEIGHTS, step.number, f"{names[0]} is not finite after a spoilt gradient", names
            )
            return


def _has_skipped(run: Run) -> bool:
    return any(each.skipped is not None for each in run.submissions)


def _needed_step(run: Run, before: Step, step: Step) -> tuple[int, str]:
    """Return the earliest step at which a Trainer may go on after ``before``, and the reason."""
    between = run.submissions[before.submission : step.submission + 1]
    faults = [fault for each in between for fault in each.struck]
    targets = [
        each.sent_back for each in run.submissions[: step.submission + 1] if each.sent_back is not None
    ]
    if targets:
        return min(targets), f"although it was sent back only to step {min(targets)}"
    asked = all(isinstance(fault, v.Notice | v.Order) for fault in faults)
    if between[1:] and asked and between[0].status in (0, 1):
        return before.number + 1, "although it was asked to stop and did not report unsaved steps"
    saved = [record.step for record in run.records[: step.place] if isinstance(record, Saved)]
    doubtful = min((each.doubtful for each in between if each.doubtful), default=0)
    usable = [number for number in saved if not doubtful or number < doubtful]
    if saved and not usable:
        return 1, f"although it had a checkpoint of step {max(saved)}, which it could not read"
    return max(usable, default=0), f"although it had a checkpoint of step {max(usable, default=0)}"


def _needed_by_plain_job(run: Run, history: History, step: Step, with_optimizer: bool) -> tuple[int, str]:
    """Return the earliest step at which a job without a Trainer may go on at ``step``, and the reason.

    It is that of the newest complete save of the files that the job has read, unless a fault has hit them.
    """
    complete = [save for save in saves(run.records[: step.place], with_optimizer) if save.finished_at]
    numbers = {(each.view.first.start, each.view.first.index): each.number + 1 for each in history.all_steps}
    newest = {kind_of_file(path): numbers.get(save.update, 0) for save in complete for path in save.paths}
    reads = (each for each in run.records[: step.place] if isinstance(each, Read))
    read = {kind_of_file(each.path) for each in reads if each.submission == step.submission} & newest.keys()
    if not read or any(isinstance(fault, DISK_FAULTS) for fault in run.faults):
        return int(
            bool(complete)
        ), "although it had saved a checkpoint. If it needs arguments to resume, give --resume"
    needed = min(newest[kind] for kind in read)
    return needed, f"although it had a checkpoint of step {needed}"


def _output_and_orders(run: Run, history: History) -> Iterator[str]:
    """Yield what is wrong, or "", for each thing that a Trainer's job must tell or was told to do."""
    output = run.output.read_text(errors="replace")
    for number, each in enumerate(run.submissions):
        yield from each.checks
        later = (step for _, step in _restarts(history) if step.submission >= number)
        if each.sent_back is not None and len(run.faults) == 1 and not any(each.checks):
            obeyed = any(step.number == each.sent_back for step in later)
            yield "" if obeyed else f"the job does not go back to step {each.sent_back}, as it was told to"
        if each.has(v.DiskFull) and each.status == 0:
            yield "" if os.strerror(errno.ENOSPC) in output else "no line says that the disk is full"
    for before, step in _restarts(history):
        between = run.submissions[before.submission + 1 : step.submission + 1]
        if step.number <= before.number and not any(each.new_store for each in between):
            # The step after the last recorded one may have been committed too.
            line = rf"step ({before.number + 1}|{before.number + 2})\b.* step {step.number}\b"
            silent = (
                f"no line says that the job goes back from step {before.number + 1} to step {step.number}"
            )
            yield "" if re.search(line, output) else silent


def _restarts(history: History) -> Iterator[tuple[Step, Step]]:
    """Yield the steps before and after each restart or rollback."""
    for before, step in pairwise(history.all_steps):
        same_process = step.view.first.start == before.view.first.start
        if step.number <= before.number or not (same_process or step.submission == before.submission):
            yield before, step
