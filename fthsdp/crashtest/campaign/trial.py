"""The crash test of one drawn job, which also compares every run with the plain loop."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from faultinject import vocabulary as v
from ftruntime.protocol.errors import ConfigError

from ..compare import PARTS, Aspect, Comparison, Finding
from ..faults import FIRST_POINT, Case, Menu, as_json
from ..history import History, history_of
from ..job import Job
from ..judge import Verdict, newest_save, why_unfinished
from ..scheduler import Run, Servers
from ..session import CrashTest
from . import cluster
from .recipe import EPOCH_SAMPLES, EPOCHS, ObservedStep, Recipe

PACKAGE: Final = "fthsdp.crashtest.campaign"
PATIENCE_S: Final = 45.0
EDITED: Final = (v.Crash(rank=(1, 0), step=2, point=FIRST_POINT),)


class Trial(CrashTest):
    """Tests the job of ``recipe``. ``folder`` is an empty one, since the job needs no files."""

    def __init__(self, recipe: Recipe, folder: Path, servers: Servers, say: Callable[[str], object]) -> None:
        self.recipe = recipe
        self._is_right_undisturbed = True  # otherwise each case would only repeat that failure
        shape = ["--replicas", str(recipe.replicas), "--ranks", str(recipe.ranks)]
        shape += ["--on-gpu-loss", "shrink"] if recipe.layout == "shrink" else []
        job = Job(
            command=("fthsdp", "launch", *shape, "--", "-m", f"{PACKAGE}.train", recipe.as_json()),
            patience_s=PATIENCE_S,
            folder=folder,
            launcher=None if recipe.cluster == "local" else partial(cluster.launch, recipe),
        )
        super().__init__(job, servers, say)

    def run_trial(self, cases: int | Case, seed: int, shrinks: bool = True) -> None:
        """Run the job undisturbed, and then the given case or so many drawn ones."""
        try:
            self._is_right_undisturbed = self.prepare(runs=1)
        except ConfigError:  # the report has the failure
            return
        menu = self._menu()
        if not isinstance(cases, int):
            self.try_cases([cases])
        elif self.recipe.habit == "edited_rate":
            self.try_cases([EDITED] * bool(cases))
        elif cases and menu.kinds:
            drawn = [self._fitted(case) for case in menu.cases(cases, seed, first_kind=seed * cases)]
            self.try_cases(drawn, menu=menu if shrinks else None)

    def _menu(self) -> Menu:
        """A job that changes for its second submission needs one, and an external store is not restarted."""
        changes = self.recipe.habit in ("unseeded", "new_settings", "new_rate")
        external = self.recipe.cluster in ("tcp", "etcd")
        only = (
            ["job_killed", "notice"] if changes else ["crash", "gpu_lost"] * (self.recipe.layout == "shrink")
        )
        return self.menu(only, ["store_restart", "second_submission"] if external else [])

    def _fitted(self, case: Case) -> Case:
        """A job cannot leave its folder while an etcd still knows it."""

        def fitted(fault: v.JobKilled) -> v.JobKilled:
            return msgspec.structs.replace(fault, folder="same") if self.recipe.cluster == "etcd" else fault

        return tuple(fitted(fault) if isinstance(fault, v.JobKilled) else fault for fault in case)

    def judge_run(self, run: Run) -> Verdict:
        """Add what is known about this job: the plain loop's numbers, its samples, and its last save."""
        verdict = super().judge_run(run)
        history = history_of(run.records)
        # The refusal of an edited replica fails the job, and a new rate rightly changes its numbers.
        expected = {"edited_rate": [Aspect.END], "new_rate": [*PARTS, Aspect.RATES]}.get(
            self.recipe.habit, []
        )
        verdict.findings = [finding for finding in verdict.findings if finding.aspect not in expected]
        if verdict.findings or not (self._is_right_undisturbed and history.steps):
            return verdict
        verdict.findings = self._miscounted(run, history) or self._unlike_plain_loop(history)
        if not why_unfinished(run) and newest_save(run) < len(history.steps):
            text = (
                f"the job exits with status 0 after {len(history.steps)} steps; {newest_save(run)} are saved"
            )
            verdict.findings.append(Finding(Aspect.LOSS, None, text))
        return verdict

    def _miscounted(self, run: Run, history: History) -> list[Finding]:
        """The corpus is large enough for no sample to come twice, unless there are epochs or draws."""
        counts = Counter(row for step in self._observed(history) for batch in step.batches for row in batch)
        if self.recipe.data == "epochs" and not why_unfinished(run):
            wrong = sum(count != EPOCHS for count in counts.values()) + EPOCH_SAMPLES - len(counts)
        else:
            wrong = sum(count > 1 for count in counts.values() if self.recipe.data not in ("drawn", "epochs"))
        return [Finding(Aspect.SAMPLES, None, f"{wrong} samples are not trained once an epoch")] * bool(wrong)

    def _observed(self, history: History) -> list[ObservedStep]:
        steps = []
        for step in history.steps:
            batches = step.batches
            if self.recipe.layout == "tp":  # both ranks record each microbatch
                copies = Counter(map(tuple, batches))
                batches = [list(batch) for batch, count in copies.items() for _ in range(count // 2)]
            steps.append(ObservedStep(batches, len(step.view.first.shares), step.submission))
        return steps

    def _unlike_plain_loop(self, history: History) -> list[Finding]:
        steps = self._observed(history)
        if unobserved := [number for number, step in enumerate(steps) if not step.batches]:
            return [Finding(Aspect.SAMPLES, unobserved[0], "no attempt has computed the samples of its plan")]
        command = ("-m", f"{PACKAGE}.plain", self.recipe.as_json(), msgspec.json.encode(steps).decode())
        plain = self.execute(Job(command=command, folder=self.job.folder))
        if why := why_unfinished(plain):
            return [Finding(Aspect.SAMPLES, None, f"the plain loop cannot repeat the run: {why}")]
        expected = history_of(plain.records).steps
        plain.discard()
        comparison = Comparison(expected, "the plain loop", self.judge.tolerance(True), other_script=True)
        findings = comparison.first_difference(history.steps)
        self.report.reference += 0 if findings else comparison.compared[Aspect.GRADIENTS]
        return findings

    def replay_command(self, case: Case) -> str:
        faults = f"--faults={shlex.quote(as_json(case))}" if case else "--cases 0"
        return f"python -m {PACKAGE} --recipe={shlex.quote(self.recipe.as_json())} {faults}"
