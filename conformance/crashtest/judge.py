"""Checks a run with faults against the fault-free (undisturbed) run, using only logs and never timing.

Each step is checked by the strictest rule that applies. Methods add the steps that pass to ``held``.

1. A restored state must equal its source, and replicas each other, to the bit (``restores``).
2. As long as the run trains the samples of the undisturbed job, it must equal that job (``compare``).
3. Steps that are trained again after a restart must equal those that were lost.
4. Any other step must still train each sample once (``samples``), at the rate of its schedule.

Then the run as a whole must have lost nothing that was saved (``restarts``), and must finish successfully.
"""

import copy
import dataclasses
import math
import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from types import UnionType
from typing import Final

from faultinject import vocabulary as v
from ftruntime.compiled import ROOT
from ftruntime.launch.ranks.error_output import ERROR_LINE
from ftruntime.observe.activity import LIBRARY_FOLDERS
from ftruntime.observe.messages import PREFIX
from ftruntime.observe.stderr import plain
from ftruntime.plain_script.names import kind_of_file
from ftruntime.system.command_line import SHADOWED

from . import compare, noise, restarts, samples
from .averages import moving_averages
from .checkpoints import exports, has_content, saves_optimizer
from .compare import Comparison, scheduled_rate_differs
from .exports import Exports
from .findings import UNDISTURBED, Aspect, Finding, Held, Leeway
from .history import History, Step, history_of
from .records import AWAITED_STEPS, Ended, FailedTrial, Raced, Saved, Struck, Update, Wrote
from .restores import PlainRestores, overwritten_values, replicas_differ, wrong_restores
from .run import Run
from .sums import wrong_sums

FRAME: Final = re.compile(r'File "(.+?)", line (\d+)')
PLACED: Final = re.compile(r"(.*)( \([^()]+, line \d+\))")  # a refusal, which has no traceback
ERROR_CHARACTERS: Final = 2000  # more than any refusal has, whose remedy comes last
LOST: Final = "the steps that were lost"
_OBSCURED: Final = "a difference, rounding noise, a skipped update or a kill has hidden their gradients"
# A launched job must survive every other fault without a new submission.
MAY_END_A_JOB: Final = (
    v.JobKilled
    | v.LauncherKilled
    | v.Notice
    | v.StepAlwaysFails
    | v.DiskFull
    | v.CheckpointUnreadable
    | v.ReplicaLostForEver
    | v.ScaleDown
)
FLIPS_STATE: Final = v.CorruptParameter | v.CorruptOptimizer
# After one of these, the updates are rightly others.
SPOILS_A_STEP: Final = v.NanGradient | v.InfGradient | v.CorruptGradient | FLIPS_STATE


@dataclass
class Verdict:
    """Holds the problems found in one run. ``exercised`` counts the non-trivial checks made after a fault.

    allowed: the findings that ``--allow`` covers
    harmless: the names of values that differ until the script overwrites them, and change no update
    """

    findings: list[Finding] = field(default_factory=list)
    allowed: list[Finding] = field(default_factory=list)
    harmless: frozenset[str] = frozenset()
    exercised: Counter[Aspect] = field(default_factory=Counter)
    steps_recovered: int = 0  # that followed a fault, and so could have been compared
    steps_redone: int = 0
    steps_caught_up: int = 0  # that a replica has applied without computing them
    after_restart: Counter[Aspect] = field(default_factory=Counter)  # see ``Report``
    uncompared: Counter[str] = field(default_factory=Counter)


def last_error(run: Run) -> str:
    """Return the most telling line of the last submission's output."""
    if refusal := run.notes.refusal(has_failed=True):
        return refusal
    tail = run.output.read_bytes()[-(1 << 18) :].decode(errors="replace").rpartition("--- submission")[2]
    lines = [PREFIX.sub("", line).strip() for line in tail.splitlines()[1:] if line.strip()]
    errors = [found[1] for line in lines if (found := ERROR_LINE.match(line))]
    own = [error for error in errors if "ChildFailedError" not in error]  # torchrun's says nothing
    if not own:
        return _shortened((lines or ["it printed nothing"])[-1])
    if placed := PLACED.fullmatch(own[-1]):
        return _shortened(placed[1]) + placed[2]
    return _shortened(own[-1]) + _line_of_script(lines, own[-1])


def _shortened(line: str) -> str:
    return textwrap.shorten(plain(line), ERROR_CHARACTERS, placeholder="…")


def _line_of_script(lines: list[str], error: str) -> str:
    """Return " (FILE, line N)" for the script's innermost frame in the traceback of ``error``, or ""."""
    ours = (f"{ROOT / package}/" for package in ("fthsdp", "ftruntime", *SHADOWED))
    libraries, place = (*LIBRARY_FOLDERS, *ours, "<"), ""
    for line in lines:
        if (frame := FRAME.search(line)) and not frame[1].startswith(libraries):
            place = f" ({Path(frame[1]).name}, line {frame[2]})"
        elif found := ERROR_LINE.match(line):
            if place and found[1] == error:
                return place
            place = ""
    return ""


def why_unfinished(run: Run) -> str:
    """Return why the job did not reach its end, or ""."""
    last = run.submissions[-1]
    if last.stalled:
        return f"the job stands still (--patience); its last message: {last_error(run)}"
    if last.status and not last.cut:
        return f"the job exits with status {last.status}: {last_error(run)}"
    return ""


def _races(run: Run) -> list[Finding]:
    """The test's mock GPUs run work in the order of its launch, so no comparison would show a race."""
    return [Finding(Aspect.GRADIENTS, None, each.text) for each in run.records if isinstance(each, Raced)]


def _was_caught_up(step: Step) -> bool:
    updates = (view.first for view in step.views.values())
    return any(update.shares and update.replica not in update.shares for update in updates)


def _follows_restart(step: Step) -> bool:
    """Return whether a replica has restored, fetched or caught up to the state with which ``step`` began."""
    has_jumped = any(view.first.index != step.number for view in step.views.values())
    return has_jumped or _was_caught_up(step) or (step.parent is not None and _was_caught_up(step.parent))


def newest_save(run: Run) -> int:
    return max([run.last_checkpoint, *(record.step for record in run.records if isinstance(record, Saved))])


class Judge:
    """Compares runs with a job's undisturbed run. Without a ``tolerance``, it chooses one for the job."""

    def __init__(self, undisturbed: Run, tolerance: float | None = None, allowed: Sequence[str] = ()) -> None:
        self.undisturbed = undisturbed
        self.expected = history_of(undisturbed.records)
        self.saves_optimizer = saves_optimizer(undisturbed.records)
        self._tolerance = tolerance
        self._exports = exports(undisturbed.records, undisturbed.folder)
        self.exported = Exports(undisturbed, self.expected, self.tolerance(self._may_reorder()))
        steps = self.expected.steps
        self._averages = moving_averages(steps)
        self._plain_restores = PlainRestores([] if self.expected.trainer else steps, self._averages)
        self._harmless: set[str] = set()  # as earlier runs have shown
        paths: set[str] = set()
        for step in steps:
            paths.update(step.view.tensors("objects"), step.view.tensors("generators"))
        self.leeway = Leeway(
            allowed=tuple(allowed),
            unsteady=frozenset(noise.unshared(steps)),
            idle=noise.idle_generators(steps),
            paths=frozenset(paths),
        )

    def learn_from(self, second: Run) -> None:
        """Learn from a second undisturbed run which values vary anyway, and how much rounding to allow."""
        history = history_of(second.records)
        steps = _same_plans(second, history, self.expected.steps)
        unsteady = self.leeway.unsteady | frozenset(noise.unrepeatable(self.expected.steps, steps))
        self.leeway = dataclasses.replace(self.leeway, unsteady=unsteady)
        self._exports &= exports(second.records, second.folder)
        self.exported.learn_from(second, history)
        if self._tolerance is None:
            comparison = self._comparison(self.expected.steps, UNDISTURBED)
            comparison.differences(steps)
            tolerances = noise.tolerances(comparison.measured, len(self.expected.steps))
            self.leeway = dataclasses.replace(self.leeway, noise=tolerances)

    def tolerance(self, other_order: bool) -> float:
        """Return the relative tolerance. ``other_order`` says that the run may sum in a different order."""
        if self._tolerance is not None:
            return self._tolerance
        trainer = self.expected.trainer
        rounds_sums = trainer is not None and trainer.rounds_sums and trainer.replicas > 1
        coarse = rounds_sums or any(step.view.first.coarse for step in self.expected.steps)
        if other_order:
            return compare.OTHER_ORDER_COARSE if coarse else compare.OTHER_ORDER
        return compare.SAME_ORDER

    def judge(self, run: Run) -> Verdict:
        """Check everything that was observed. The findings that explain the others come first.

        A value that the script overwrites before it has changed an update is no finding. One that stays
        different is, because it may act in a longer job, as the count of a scheduler does.
        """
        history = history_of(run.records, self.expected)
        verdict = self._verdict(run, history)
        differing = frozenset(name for finding in verdict.findings for name in finding.names)
        if not differing:
            return verdict
        comparable = _same_plans(run, history, self.expected.steps)
        # A run may end before it overwrites the value, so the evidence of earlier runs counts too.
        overwritten = self._harmless | overwritten_values(comparable, self.expected.steps, self.leeway)
        if not differing & overwritten:
            return verdict
        # A difference hides those that it could explain, so the run is judged again without these values.
        lenient = copy.copy(self)
        lenient.leeway = dataclasses.replace(self.leeway, unsteady=self.leeway.unsteady | overwritten)
        rest = lenient._verdict(run, history)
        if any(finding.aspect in compare.DIVERGING for finding in rest.findings):
            return verdict
        self._harmless |= overwritten
        return dataclasses.replace(rest, harmless=differing & overwritten)

    def _verdict(self, run: Run, history: History) -> Verdict:
        recovered = _recovered_steps(run, history)
        verdict = Verdict(
            steps_recovered=len(recovered),
            steps_redone=len(history.all_steps) - len(history.steps),
            steps_caught_up=sum(map(_was_caught_up, recovered)),
        )
        held: Held = defaultdict(set)
        losses = list(restarts.losses(run, history, self.saves_optimizer))
        told = list(restarts.output_and_orders(run, history)) if history.trainer else []
        findings = [Finding(Aspect.LOSS, None, problem) for problem in losses if problem]
        findings += _each_once(
            chain(self._unequal_bits(run, history, held), self._differences(run, history, held))
        )
        if history.trainer is None and not history.is_elastic:
            findings = _with_restores(
                findings, self._plain_restores.findings(history, run.records, self.leeway)
            )
        findings += _not_finite(run, history)
        findings += self._bad_end(run, history)
        comparable, why_no_more = _comparable_steps(run, history, self.expected.steps)
        exported = [] if findings or why_no_more else list(self.exported.differences(run, history))
        findings += [Finding(Aspect.EXPORTS, None, problem) for problem in exported if problem]
        findings += [Finding(Aspect.OPERATOR, None, problem) for problem in told if problem]
        for finding in dict.fromkeys([*_races(run), *findings]):
            if self.leeway.is_allowed(finding):
                verdict.allowed.append(finding)
            else:
                verdict.findings.append(finding)
        # Steps before the first fault are compared too, but they say nothing about a recovery.
        verdict.exercised.update({aspect: len(steps & set(recovered)) for aspect, steps in held.items()})
        restarted = set(filter(_follows_restart, recovered))
        verdict.after_restart.update({aspect: len(steps & restarted) for aspect, steps in held.items()})
        for step in set(recovered) - held[Aspect.GRADIENTS]:
            verdict.uncompared[_OBSCURED if step in comparable else why_no_more] += 1
        verdict.exercised[Aspect.LOSS] = losses.count("")
        verdict.exercised[Aspect.OPERATOR] = told.count("")
        if run.has_acted() and any(each.struck for each in run.submissions):
            verdict.exercised[Aspect.END] = 1
            verdict.exercised[Aspect.EXPORTS] = int(set(exported) == {""})
        return verdict

    # -- what must be equal to the bit -----------------------------------------------------------

    def _unequal_bits(self, run: Run, history: History, held: Held) -> Iterator[Finding]:
        """Compare restored states with their sources, and the replicas with each other, bit for bit.

        If a fault flips a bit of a state, the replicas are expected to differ until the job notices. A
        replica may even fetch the wrong state meanwhile. So after such a fault, only the last step is
        compared.
        """
        flipped = _first_onset(run, FLIPS_STATE)
        steps = [step for step in history.all_steps if step.place < flipped]
        if history.trainer is not None:
            yield from wrong_restores(steps, run.records[:flipped], self.leeway, held)
        if flipped < len(run.records):
            steps += history.steps[-1:]
        for step in steps:
            if unequal := replicas_differ(step, self.leeway):
                yield from unequal
                if not all(map(self.leeway.is_allowed, unequal)):
                    break  # all else will differ from now on
            elif sum(view.is_complete for view in step.views.values()) > 1:
                held[Aspect.REPLICAS].add(step)

    # -- what must be equal but for rounding -----------------------------------------------------

    def _differences(self, run: Run, history: History, held: Held) -> Iterator[Finding]:
        """Yield findings about the run's steps, and add the steps that pass to ``held``.

        Steps are compared with those of the undisturbed run. A step that was trained again is also compared
        with the lost step that it repeats. Wrong samples, sums and learning rates are reported too.
        """
        comparable = _same_plans(run, history, self.expected.steps)
        pairs = [(UNDISTURBED, self.expected.steps, comparable), *self._redone(run, history)]
        # Until its first fault, a case is a third undisturbed run, and may show more noise than two did.
        # The steps that differ for that reason count as not compared.
        onsets = (place for place, record in enumerate(run.records) if isinstance(record, Struck))
        onset = next(onsets, len(run.records)) if self.leeway.noise and run.faults else 0
        unstruck = {step.number for step in comparable if step.place < onset}
        for name, expected, steps in pairs:
            comparison = self._comparison(expected, name)
            for finding in comparison.differences(steps):
                if finding.step not in unstruck or finding.aspect in compare.INDEPENDENT:
                    yield finding
            for aspect, equal in comparison.held.items():
                held[aspect] |= equal
        if history.trainer is not None:
            yield from samples.ledger_faults(run, history)
            yield from wrong_sums(history.all_steps, history.trainer.rounds_sums, held[Aspect.SUMS])
        if any(isinstance(record, FailedTrial) for record in run.records):
            yield Finding(
                Aspect.SUMS, None, "an all-reduce's result in its trial is not the sum of known values"
            )
        if others := history.steps[len(comparable) :]:
            yield from self._broken_promises(run, history, others, held)

    def _comparison(self, expected: Sequence[Step], name: str) -> Comparison:
        tolerance = self.tolerance(self._may_reorder())
        return Comparison(expected, name, tolerance, leeway=self.leeway, averages=self._averages)

    def _redone(self, run: Run, history: History) -> Iterator[tuple[str, list[Step], list[Step]]]:
        """Yield (label, discarded steps, retrained steps) for each restart that made the job repeat steps.

        The discarded steps serve as the reference once a run legitimately differs from the fault-free one.
        """
        for before, first in restarts.restarts(history):
            lost = before.path()
            if first not in history.steps or not 0 < first.number < len(lost):
                continue
            has_same_start = lost[first.number].parent is first.parent
            if has_same_start and self._has_left_undisturbed(run, history, first):
                yield LOST, lost, _same_plans(run, history, lost, history.steps.index(first))

    def _has_left_undisturbed(self, run: Run, history: History, step: Step) -> bool:
        """Return whether the state before ``step`` may differ from the undisturbed job's."""
        if self.leeway.noise:  # every run rounds otherwise
            return True
        if history.trainer is None:  # an earlier restart may have lost something
            return step.parent is not None and step.parent.is_resumed
        return step not in _same_plans(run, history, self.expected.steps)

    def _may_reorder(self) -> bool:
        """Return whether the order of additions may vary, as with several replicas or 3 or more DDP ranks."""
        trainer = self.expected.trainer
        return bool(trainer and trainer.replicas > 1) or self.expected.steps[0].view.first.world > 2

    # -- what an elastic job promises ----------------------------------------------------------

    def _broken_promises(
        self, run: Run, history: History, steps: Sequence[Step], held: Held
    ) -> Iterator[Finding]:
        """Check the samples and learning rates of ``steps`` that have no equivalent in the fault-free run."""
        observed = [step for step in steps if step.batches]
        if history.trainer is None:
            # Without a ledger, only content tells samples apart, so none may come twice anyway.
            if not samples.repeats_samples(self.expected):
                yield from samples.repeated_after_restart(history)
                held[Aspect.SAMPLES].update(observed)
            return
        yield from samples.other_content(history, self.expected)
        finished = not any(
            each.submissions[-1].cut or why_unfinished(each) for each in (run, self.undisturbed)
        )
        if finished and not run.has_skipped:
            yield from samples.other_epochs(history, self.expected)
        held[Aspect.SAMPLES].update(observed)
        yield from self._scheduled_rates(history, history.trainer.hooks, steps, held[Aspect.RATES])

    def _scheduled_rates(
        self, history: History, hooks: Sequence[str], steps: Sequence[Step], held: set[Step]
    ) -> Iterator[Finding]:
        """Yield a finding for each step whose learning rate differs from the fault-free run's.

        A script's ``hooks`` may set the rate from the losses, which changes the check. With a hook after the
        update, a step is compared only with another run of that step from the same state. With a hook before
        the update, nothing is checked.
        """
        if "before" in hooks:  # the script may set the rate from this step's own loss
            return
        for step in steps:
            if hooks:  # it may have set it from the steps before, which a lost step has shared
                name = LOST
                others = [
                    each for each in history.all_steps if each.parent is step.parent and each is not step
                ]
            else:  # it depends only on the number of the step
                name = UNDISTURBED
                others = self.expected.steps[step.number :]
            if others and others[0].number == step.number:
                text = scheduled_rate_differs(step, others[0], name)
                if text:
                    yield Finding(Aspect.RATES, step.number, text, ("lr",))
                elif text is not None:
                    held.add(step)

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
        # Steps without a replica train fewer samples, so a job that ends with its epochs may need more.
        if done != wanted and not samples.has_trained_all_epochs(history):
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


def _recovered_steps(run: Run, history: History) -> list[Step]:
    """Return the steps that were trained after recovering from a fault, and so test the recovery."""
    if history.trainer is None and not history.is_elastic:
        # A plain job that begins anew from step 0 has recovered nothing.
        return [step for step in history.steps if step.is_resumed]
    first = _first_onset(run, object)
    later = [step for step in history.steps if step.place > first]
    if history.trainer is not None:
        return later
    # With torchft, a step counts once a restarted process takes part in it.
    earlier = {record.start for record in run.records[:first]}
    return [step for step in later if step.views.keys() - earlier]


def _same_plans(run: Run, history: History, others: Sequence[Step], first: int = 0) -> list[Step]:
    return _comparable_steps(run, history, others, first)[0]


def _comparable_steps(
    run: Run, history: History, others: Sequence[Step], first: int = 0
) -> tuple[list[Step], str]:
    """Return the steps of ``history``, from index ``first`` on, that must equal those in ``others``, and the
    reason why the later ones need not."""
    trainer = history.trainer
    if trainer is None and history.is_elastic:
        return [], "the replicas of a step vary between runs"
    spoilt = _first_onset(run, SPOILS_A_STEP)

    def why_different(step: Step) -> str:
        if step.place >= spoilt:
            return "a fault has corrupted a gradient or the state"
        if trainer is None:
            return ""
        if step.number >= len(others):
            return f"{UNDISTURBED} has ended earlier"
        own = step.view.first
        expected = others[step.number].view.first
        if expected.shares == own.shares:
            return ""
        if run.has_skipped:
            return "an order has skipped samples"
        if not trainer.constant_batch:
            return 'the batch shrinks while a replica is away (Trainer(batch="constant") compares them)'
        return ""

    steps = history.steps[first:]
    for count, step in enumerate(steps):
        if why := why_different(step):
            return steps[:count], why
    return steps, ""


def _first_onset(run: Run, kinds: type | UnionType) -> int:
    """Return the index of the record at which a fault of these ``kinds`` first struck, or the number of
    records if none did. A fault that never took effect does not count."""
    for place, record in enumerate(run.records):
        if isinstance(record, Struck) and record.fault not in run.idle:
            if isinstance(run.faults[record.fault], kinds):
                return place
    return len(run.records)


def replica_left_out(run: Run) -> str:
    """Return an error message if a crashed replica never rejoined although the others waited, or else ""."""
    crashes = [record for record in run.records if isinstance(record, Struck)]
    # Beside any other fault, a replica may have a good reason to stay away.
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
    """Yield ``findings`` without duplicates, which arise when several comparisons see the same difference."""
    seen: set[tuple[Aspect, str]] = set()
    for finding in findings:
        names = {(finding.aspect, name) for name in finding.names or [""]}
        if not names <= seen:
            yield finding
        seen |= names


def _with_restores(findings: list[Finding], of_restores: Iterator[Finding]) -> list[Finding]:
    """Add those ``of_restores`` that name a further value, each ahead of the findings that it may explain."""
    merged = list(findings)
    for new in of_restores:
        named = {name for each in merged if each.aspect is new.aspect for name in each.names}
        if named.isdisjoint(new.names):
            later = (at for at, each in enumerate(merged) if _order_of(each) > _order_of(new))
            merged.insert(next(later, len(merged)), new)
    return merged


def _order_of(finding: Finding) -> tuple[int, int]:
    return -1 if finding.step is None else finding.step, list(Aspect).index(finding.aspect)


def _not_finite(run: Run, history: History) -> Iterator[Finding]:
    """Yield a finding if an injected gradient that is not finite has reached the weights."""
    spoilt = _first_onset(run, SPOILS_A_STEP)
    for step in (step for step in history.steps if step.place > spoilt):
        weights = step.view.tensors("weights")
        if names := tuple(name for name, each in weights.items() if not math.isfinite(sum(each.sketch))):
            yield Finding(
                Aspect.WEIGHTS, step.number, f"{names[0]} is not finite after a spoilt gradient", names
            )
            return
