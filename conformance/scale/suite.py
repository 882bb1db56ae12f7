"""Tests a training script with the whole runtime, on mock GPUs and several nodes (docs/dry-runs.md).

class TestMine(ScaleConformance):
    @pytest.fixture
    def script(self):
        return "train.py --steps 8"
"""

from functools import partial
from pathlib import Path
from typing import ClassVar

import pytest

from conformance.examples import for_all
from conformance.suite import Conformance
from faultinject import JobShape, Schedule
from faultinject.strategies import run_schedules
from faultinject.vocabulary import Crash

from .dry_run import DryRun


class ScaleConformance(Conformance):
    """Runs a job under drawn faults. Inherit from it, and provide the fixture ``script``: a script with a
    Trainer, and its arguments, that trains at least six steps.

    shape:     the job's replicas and ranks. With three, a fault leaves a ring and several donors
    examples:  the number of runs with drawn faults. One more loses a replica, whatever is drawn
    """

    CAPABILITIES: ClassVar = {}
    shape: ClassVar[JobShape] = JobShape(replicas=3, ranks_per_replica=128)
    examples: ClassVar[int] = 5

    @pytest.mark.randomised
    @pytest.mark.timeout(0)  # each run ends itself if it stalls
    def test_g7_commits_catch_up_and_data_hold_under_drawn_faults(self, script: str, tmp_path: Path) -> None:
        dry_run = DryRun(tmp_path)
        last = self.shape.replicas - 1, self.shape.ranks_per_replica - 1
        loss = Crash(rank=last, step=1, point="compute.bucket")
        dry_run(script, Schedule(job=self.shape, faults=(loss,)), seed=self.seed)
        for_all(run_schedules(self.shape), partial(dry_run, script, seed=self.seed), self.examples, self.seed)
