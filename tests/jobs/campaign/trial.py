"""The crash test of one drawn job, under drawn faults that fit its cluster."""

import re
import shlex
import shutil
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from conformance.crashtest._trial import PACKAGE, Trial
from conformance.crashtest.faults import (
    FIRST_POINT,
    NEED_CHECKPOINTS,
    ON_REQUEST,
    SUPPORTED,
    Case,
    Menu,
    as_json,
)
from conformance.crashtest.findings import PARTS, Aspect, Finding
from conformance.crashtest.judge import Verdict
from conformance.crashtest.log import TestFault
from conformance.crashtest.operator import OF_NODES
from conformance.crashtest.run import Run
from conformance.crashtest.servers import Servers
from conformance.whole_jobs.recipe import Recipe
from faultinject import vocabulary as v

from . import cluster
from .draw import CHANGES, WITH_NODES

LONG_PAUSE_S: Final = 5.0  # more than twice the hasty ``timeouts.chunk``
EDITED: Final = (v.Crash(rank=(1, 0), step=2, point=FIRST_POINT),)

ENDING: Final = (
    "job_killed",
    "launcher_killed",
    "notice",
    "order",
    "live_page",
    *NEED_CHECKPOINTS,
)
HARMLESS: Final = ("evaluation", "store_lost_answer", "message_delay", "disk_slow")  # no replica leaves
READ_AHEAD: Final = (
    "source",
    "bytes",
    "workers",
)  # these feeds must read past the samples that an operator skips
LOSING_DATA: Final = ("store_empty", "store_restored_old")
OF_THE_LAUNCHER: Final = ("bad_node", "gpu_broken", "zombie", "launcher_early", "launcher_down")
SECOND: Final = ("second_submission", "second_job")
# The kinds that each cluster cannot have, and those that only it can show.
IMPOSSIBLE: Final[dict[str, tuple[str, ...]]] = {
    "etcd": (*LOSING_DATA, *SECOND),
    "nodes": SECOND,
    "spare": SECOND,
    "torchrun": (*ENDING[1:], *LOSING_DATA, *OF_THE_LAUNCHER, *SECOND, "drain", "foreign_files"),
    "warm": (*ENDING, *OF_THE_LAUNCHER, *SECOND),  # each launcher imports torch anew
    "none": tuple(SUPPORTED),
}
TELLING: Final[dict[str, tuple[str, ...]]] = {
    "etcd": ("store_restart", "live_page", "order"),
    "nodes": ("bad_node", "launcher_killed", "node_lost", "gpu_broken"),
    "spare": ("node_lost", "drain", "launcher_killed", "bad_node", "gpu_broken"),
    "torchrun": ("crash",),
    "warm": ("crash",),
}
# What rightly fails with a habit.
EXPECTED: Final = {
    "edited_rate": (Aspect.END,),  # the edited replica is refused
    "unsaved": tuple(PARTS.values()),
    "break": (Aspect.OPERATOR,),  # the job has not ended, so its status is "dead"
}


def _is_of_the_scheduler(finding: Finding) -> bool:
    names = finding.names
    return finding.aspect is Aspect.OTHER and bool(names) and all(re.search("_lrs?$", name) for name in names)


class DrawnTrial(Trial):
    """Tests the job of ``recipe`` on its cluster, in the empty ``folder``."""

    script = "script"

    def __init__(self, recipe: Recipe, folder: Path, servers: Servers, say: Callable[[str], object]) -> None:
        self.kinds: Counter[str] = Counter()  # cases, by what they can show
        launcher = None if recipe.cluster in ("local", "gpu") else partial(cluster.launch, recipe)
        super().__init__(recipe, folder, servers, say, launcher=launcher)
        for name in ("script.py", "noise.py", "unsaved.py"):
            shutil.copy(Path(__file__).with_name(name), folder / PACKAGE)

    def _unexpected(self, run: Run, findings: list[Finding]) -> list[Finding]:
        expected = [aspect for habit in self.recipe.words("habit") for aspect in EXPECTED.get(habit, ())]
        if self.recipe.has("edited_rate"):
            # If the edited replica is the first of a later submission, its rate is announced and applies.
            findings = [each for each in findings if not _is_of_the_scheduler(each)]
        return [each for each in super()._unexpected(run, findings) if each.aspect not in expected]

    def run_trial(
        self, cases: int | Case, seed: int, shrinks: bool = True, only: Collection[str] = ()
    ) -> None:
        """Run the job undisturbed, and then the given case or so many drawn ones, of the kinds ``only``
        if any are given."""
        if not self.run_baseline():
            return
        menu = self._menu()
        if not isinstance(cases, int):
            self.try_cases([cases])
        elif self.recipe.habit == "edited_rate":
            self.try_cases([EDITED] * bool(cases))
        elif only:
            menu = self.menu(only, set(SUPPORTED) - set(menu.kinds))
            drawn = menu.cases(cases, seed, seed) if menu.kinds else []
            self.try_cases([self._fitted(case) for case in drawn], menu=menu if shrinks else None)
        elif cases and menu.kinds:
            telling = self.menu(self._telling_kinds() or menu.kinds, set(SUPPORTED) - set(menu.kinds))
            count = min(len(self._telling_kinds()), -(-cases // 2)) if telling.kinds else 0
            drawn = telling.cases(count, seed, seed) + menu.cases(cases - count, -1 - seed, seed * cases)
            self.try_cases([self._fitted(case) for case in drawn], menu=menu if shrinks else None)

    def _menu(self) -> Menu:
        """Return the faults that this job can have and is promised to survive."""
        recipe = self.recipe
        wanted = {
            "hang": recipe.hasty,
            "node_lost": recipe.cluster in WITH_NODES,
            "gpu_repaired": recipe.shrinks,
        }
        without = [
            *IMPOSSIBLE.get(recipe.cluster, ()),
            *(kind for kind in ON_REQUEST if not wanted.get(kind)),
        ]
        without += ENDING * (recipe.habit == "early_stop")  # a new launch would continue the job
        # A replica that is away when the others leave their loops has nobody to catch up with.
        without += [kind for kind in SUPPORTED if kind not in HARMLESS and recipe.habit == "break"]
        without += (
            "order",
            "bad_node",
            "gpu_broken",
            "live_page",
            "second_job",
        ) * recipe.hasty  # nobody waits for the operator
        return self.menu(SUPPORTED, without)

    def _telling_kinds(self) -> tuple[str, ...]:
        """Return the kinds that show what is special about this job. Up to half of its cases have them."""
        recipe = self.recipe
        if recipe.habit in ("swap", "unsaved"):
            return ("crash",)
        if recipe.habit in CHANGES:
            return ("job_killed", "notice")
        if recipe.shrinks:
            return ("gpu_repaired", "crash")
        kinds = TELLING.get(recipe.cluster, ("crash",) * (recipe.sums != "ring"))
        kinds += ("order",) * (recipe.data in READ_AHEAD and "order" not in kinds)
        return ("pause", "hang", *kinds) if recipe.hasty else kinds

    def _fitted(self, case: Case) -> Case:
        """Leave out the variants that need the launcher, or a store in the job's folder. In a hasty job a
        pause outlasts the others' patience, so that the rank goes on in a round that they have left."""

        def fitted(fault: TestFault) -> TestFault:
            if isinstance(fault, v.Pause) and self.recipe.hasty:
                return msgspec.structs.replace(fault, duration=LONG_PAUSE_S)
            if isinstance(fault, v.Hang) and self.recipe.cluster == "spare":  # it stays with its host
                return v.BadNode(rank=fault.rank, step=fault.step, point=fault.point, symptom="hang")
            if isinstance(fault, v.JobKilled) and self.recipe.cluster in ("etcd", "torchrun"):
                return msgspec.structs.replace(fault, folder="same")
            if isinstance(fault, v.Order) and self.recipe.cluster == "etcd":
                return msgspec.structs.replace(fault, order="go_back") if fault.order == "skip" else fault
            if isinstance(fault, v.Order) and self.recipe.data in READ_AHEAD:
                return msgspec.structs.replace(fault, order="skip")
            return fault

        return tuple(map(fitted, case))

    def judge_run(self, run: Run) -> Verdict:
        if run.faults and self.recipe.replicas > 1:
            self.kinds[f"of several replicas with the numerics {self.recipe.numerics}"] += 1
        if self.recipe.cluster in WITH_NODES and any(each.has(OF_NODES) for each in run.submissions):
            self.kinds["with a lasting fault of a host, after which no healthy one may be excluded"] += 1
        return super().judge_run(run)

    def replay_command(self, case: Case) -> str:
        faults = f"--faults={shlex.quote(as_json(case))}" if case else "--cases 0"
        return f"python -m tests.jobs.campaign --recipe={shlex.quote(self.recipe.as_json())} {faults}"
