"""The launcher, the store and the Trainer together, under drawn faults."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, Final

import hypothesis
import pytest
from hypothesis import Phase

from conformance._shipped import machine
from conformance.broken import hold
from conformance.examples import example_settings
from conformance.scale import ScaleConformance
from conformance.simulator.suite import SimulatorConformance
from conformance.suite import Conformance
from faultinject import JobShape, Schedule
from faultinject.strategies import run_schedules
from faultinject.vocabulary import AllReplicasCrash, Crash

SCRIPT: Final = Path(__file__).with_name("train.py")
# Whatever is drawn, a replica catches up from two survivors, a survivor takes over the samples of two
# replicas within a step, and the job restores a checkpoint.
RECOVERIES: Final[tuple[Any, ...]] = (
    Crash(rank=(1, 0), step=1, point="compute.bucket"),
    Crash(rank=(0, 0), step=5, point="compute.launch"),
    Crash(rank=(1, 0), step=5, point="compute.launch"),
    AllReplicasCrash(step=9, point="compute.launch"),
)


class TestJobOnCpus(Conformance):
    """Whole jobs on CPUs."""

    CAPABILITIES: ClassVar = {}
    shape: ClassVar[JobShape] = JobShape(replicas=3, ranks_per_replica=2)
    examples: ClassVar[int] = 3
    uses_gpus: ClassVar[bool] = False

    @classmethod
    def lacks(cls) -> str:
        # Replicas can share a GPU, but the ranks of one cannot.
        return machine.lacks_gpus(cls.shape.ranks_per_replica) if cls.uses_gpus else ""

    @pytest.mark.randomised
    @pytest.mark.timeout(0)  # each run ends itself if it stalls
    def test_g7_commits_catch_up_and_data_hold_under_drawn_faults(
        self, crashtest: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        shutil.copy(SCRIPT, tmp_path)
        if not self.uses_gpus:
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")

        @hypothesis.seed(self.seed)
        @hypothesis.settings(example_settings(self.examples), phases=[Phase.explicit, Phase.generate])
        @hypothesis.example(schedule=Schedule(job=self.shape, faults=RECOVERIES))
        @hypothesis.given(schedule=run_schedules(self.shape))
        def holds(schedule: Schedule) -> None:
            report = crashtest(SCRIPT.name, faults=schedule, folder=tmp_path)
            hold(report.on_cpu != self.uses_gpus, "the job runs on the devices under test", "it has not")

        holds()


class TestJobOnGpus(TestJobOnCpus):
    """Whole jobs on GPUs."""

    shape = JobShape(replicas=3, ranks_per_replica=1)
    examples = 10
    uses_gpus = True


class TestShardedJobOnGpus(TestJobOnGpus):
    """Whole jobs on GPUs, with sharded replicas."""

    shape = JobShape(replicas=3, ranks_per_replica=2)


class TestDryRun(ScaleConformance):
    """Whole jobs of 96 ranks on mock GPUs."""

    shape = JobShape(replicas=3, ranks_per_replica=32)
    examples = 2

    @classmethod
    def lacks(cls) -> str:
        return machine.lacks_compiler()

    @pytest.fixture
    def script(self) -> list[Path]:
        return [SCRIPT]


class TestSimulator(SimulatorConformance):
    """Whole jobs on simulated hosts."""

    examples = 10
