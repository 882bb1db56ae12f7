"""The launcher, the store and the Trainer together, under faults."""

from pathlib import Path
from typing import Any, ClassVar, Final

import pytest
from msgspec.structs import replace

from conformance._shipped import machine
from conformance.scale import ScaleConformance
from conformance.simulator.suite import SimulatorConformance
from conformance.suite import Conformance
from conformance.whole_jobs.jobs import JOBS
from conformance.whole_jobs.recipe import Recipe
from faultinject import JobShape

SCRIPT: Final = Path(__file__).with_name("train.py")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "job_name" in metafunc.fixturenames:
        metafunc.parametrize("job_name", metafunc.cls.names())


class WholeJobs(Conformance):
    """Takes each of its ``JOBS`` through the hard situations, and compares it with the plain loop."""

    CAPABILITIES: ClassVar = {}
    cluster: ClassVar[str] = "gpu"
    ranks: ClassVar[tuple[int, ...]] = (1, 2, 4)
    mock_gpu: ClassVar[str] = ""

    @classmethod
    def names(cls) -> list[str]:
        return [name for name, job in JOBS.items() if job.cluster == cls.cluster and job.ranks in cls.ranks]

    @classmethod
    def recipe(cls, name: str) -> Recipe:
        return JOBS[name]

    @pytest.mark.randomised
    @pytest.mark.timeout(0)  # each run ends itself if it stalls
    def test_g7_commits_catch_up_and_data_hold_under_drawn_faults(
        self, job_name: str, _whole_jobs: Any, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        if self.cluster != "gpu":
            monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
            monkeypatch.delenv("FTHSDP_SUMS", raising=False)
        # The first test runs the jobs of the later ones too, several at a time. A worker of pytest-xdist
        # cannot know which of these it will get.
        items: list[Any] = [] if hasattr(request.config, "workerinput") else request.session.items
        later = [item.callspec.params["job_name"] for item in items if item.parent is request.node.parent]
        jobs = {name: self.recipe(name) for name in (job_name, *later)}
        _whole_jobs.check(job_name, jobs, self.seed, self.mock_gpu)


class TestJobOnCpus(WholeJobs):
    """Whole jobs on CPUs."""

    cluster = "local"


class TestJobOnGpus(WholeJobs):
    """Whole jobs on GPUs."""

    ranks = (1,)

    @classmethod
    def lacks(cls) -> str:
        return machine.lacks_gpus(*cls.ranks)  # replicas can share a GPU, but the ranks of one cannot

    @classmethod
    def recipe(cls, name: str) -> Recipe:
        job = JOBS[name]
        # NCCL refuses two members on one GPU.
        return replace(job, sums="ring") if machine.lacks_gpus(job.replicas * job.ranks) else job


class TestShardedJobOnGpus(TestJobOnGpus):
    """Whole jobs on GPUs, with sharded replicas."""

    ranks = (2,)


class TestJobOnMockGpus(WholeJobs):
    """Whole jobs on mock GPUs."""

    __test__ = bool(machine.lacks_gpus(2))
    ranks = tuple(count for count in (1, 2) if machine.lacks_gpus(count))  # those that the host cannot run
    mock_gpu = "h100:8"
    requires = (machine.lacks_compiler,)


class TestDryRun(ScaleConformance):
    """Whole jobs of 96 ranks on mock GPUs."""

    shape = JobShape(replicas=3, ranks_per_replica=32)
    examples = 1
    requires = (machine.lacks_compiler,)

    @pytest.fixture
    def script(self) -> list[Path]:
        return [SCRIPT]


class TestSimulator(SimulatorConformance):
    """Whole jobs on simulated hosts."""

    examples = 10
