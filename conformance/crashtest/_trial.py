"""The crash test of one recipe (``conformance/whole_jobs``), which compares every run with the plain loop."""

import re
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from conformance import whole_jobs
from conformance.whole_jobs.recipe import EARLY_ENDS, EXPORTED, MANY_SAMPLES, SHARDS, Recipe
from faultinject import vocabulary as v
from ftruntime.protocol.errors import ConfigError

from .findings import PARTS, Aspect, Finding
from .history import History, history_of
from .job import CrashTestJob
from .judge import SPOILS_A_STEP, Verdict, newest_save, why_unfinished
from .run import Run
from .servers import Servers
from .session import CrashTest, NotTested
from .submission import Launcher

PACKAGE: Final = "campaign"  # a copy, so that the runtime takes it for a user's code and not for a library
PATIENCE_S: Final = 30.0
LAST_SAVE_S: Final = 50.0  # for which each replica tries to save the last step on a full disk
REFUSAL: Final = re.compile("is not admitted|computes? other gradients")


def false_refusals(run: Run) -> list[Finding]:
    """Every life runs the job's program on a host that computes rightly. A refused one would only be started
    again, and a job that is taken for erratic compares nothing, so no other check shows either."""
    lines = run.output.read_text(errors="replace").splitlines()
    return [Finding(Aspect.END, None, line) for line in lines if REFUSAL.search(line)][:1]


class Trial(CrashTest):
    """Tests the job of ``recipe`` in the empty ``folder``. If it is for GPUs, it gets the ``mock_gpu``, or
    else the host's. ``launcher`` is as in ``CrashTestJob``."""

    script = "train"  # the module of ``PACKAGE`` that the job runs

    def __init__(
        self,
        recipe: Recipe,
        folder: Path,
        servers: Servers,
        say: Callable[[str], object],
        mock_gpu: str = "h100:8",
        launcher: Launcher | None = None,
    ) -> None:
        self.recipe = recipe
        self._is_right_undisturbed = True  # otherwise each case would only repeat that failure
        shutil.copytree(Path(whole_jobs.__file__).parent, folder / PACKAGE)
        shape = ["--replicas", str(recipe.replicas), "--ranks", str(recipe.ranks)]
        shape += ["--on-gpu-loss", "shrink"] if recipe.shrinks else []
        job = CrashTestJob(
            command=("fthsdp", "launch", *shape, "--", "-m", f"{PACKAGE}.{self.script}", recipe.as_json()),
            patience_s=PATIENCE_S + LAST_SAVE_S * recipe.replicas,
            folder=folder,
            mock_gpu=mock_gpu if recipe.cluster == "gpu" else "",
            launcher=launcher,
        )
        super().__init__(job, servers, say)

    def run_baseline(self) -> bool:
        """Run the job without faults, and return whether it has finished. The report has any failure.
        Raises NotTested."""
        try:
            self._is_right_undisturbed = self.prepare(runs=2 if self.recipe.has("noise") else 1)
        except NotTested:
            raise
        except ConfigError:
            return False
        return True

    def judge_run(self, run: Run) -> Verdict:
        """Add what is known about this job: the plain loop's numbers, its samples, and its last save."""
        verdict = super().judge_run(run)
        history = history_of(run.records)
        verdict.findings = self._unexpected(run, verdict.findings + false_refusals(run))
        if verdict.findings or not (self._is_right_undisturbed and history.steps):
            return verdict
        verdict.findings = self._miscounted(run, history)
        if not verdict.findings and self._is_repeatable(run):
            from ._plain_loop import compare_samples, compare_with_plain_loop  # it imports torch

            tolerance = self.judge.tolerance(True)
            verdict.findings, equal = compare_with_plain_loop(self.recipe, history, tolerance)
            self.report.reference += equal
            # A stream that lags after a fault or a pause, or a skip, changes which samples come together.
            may_lag = self.recipe.batch != "constant" and (run.faults or self.recipe.has("swap"))
            if (self.recipe.has(*SHARDS) or not may_lag) and not (verdict.findings or run.has_skipped):
                verdict.findings = compare_samples(self.recipe, history)
        verdict.findings += [] if why_unfinished(run) else self._bad_ending(run, len(history.steps))
        return verdict

    def _unexpected(self, run: Run, findings: list[Finding]) -> list[Finding]:
        """Return those ``findings`` that the recipe does not explain."""
        expected = [*PARTS.values(), Aspect.RATES] if self.recipe.has("new_rate") else []
        if self.recipe.edits and run.submissions[1:]:  # only the plain loop knows what an edit changes
            expected += [*PARTS.values(), Aspect.RATES, Aspect.SAMPLES, Aspect.AVERAGES]
        return [finding for finding in findings if finding.aspect not in expected]

    def _is_repeatable(self, run: Run) -> bool:
        """Return whether the plain loop must get the numbers of ``run``."""
        recipe = self.recipe
        harmless = v.NanGradient | v.InfGradient if recipe.config.get("not_finite") == "exclude" else ()
        if any(isinstance(fault, SPOILS_A_STEP) and not isinstance(fault, harmless) for fault in run.faults):
            return False
        # Other optimizers magnify the rounding errors of small gradients.
        rounds = recipe.has("bfloat16") and recipe.optimizer != "sgd"
        return not (rounds or recipe.has("dropout", "noise", "unsaved"))

    def _bad_ending(self, run: Run, steps: int) -> Iterator[Finding]:
        """Check that the last step is saved, unless the script left its loop, and that one rank is main."""
        if newest_save(run) < steps and not self.recipe.has("break"):
            text = f"the job exits with status 0 after {steps} steps; {newest_save(run)} are saved"
            yield Finding(Aspect.LOSS, None, text)
        last = run.output.read_text(errors="replace").rpartition("--- submission")[2]
        if (exports := last.count(EXPORTED)) != 1 and not run.submissions[-1].has(v.SecondSubmission):
            yield Finding(Aspect.END, None, f"job.is_main is true at {exports} ranks after the loop")

    def _miscounted(self, run: Run, history: History) -> list[Finding]:
        """With ``epochs``, each sample must come so often. In a large corpus none may come twice."""
        recipe = self.recipe
        counts = Counter(row for step in history.steps for row in step.samples.elements())
        if recipe.epochs and not (recipe.has(*EARLY_ENDS) or run.has_skipped or why_unfinished(run)):
            wrong = sum(count != recipe.epochs for count in counts.values()) + recipe.samples - len(counts)
        elif recipe.samples == MANY_SAMPLES and not recipe.has("drawn", "weighted", "repeated"):
            wrong = sum(count > 1 for count in counts.values())
        else:
            wrong = 0
        return [Finding(Aspect.SAMPLES, None, f"{wrong} samples are not trained once an epoch")] * bool(wrong)
