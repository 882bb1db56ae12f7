"""The crash test spares correct jobs whose Trainer discards gradients within a step."""

import contextlib

import pytest

from conformance.crashtest.faults import read_case
from conformance.crashtest.findings import Aspect
from conformance.crashtest.job import CrashTestJob
from conformance.crashtest.session import CrashTest

from .test_kinds import at

pytestmark = pytest.mark.slow
SCRIPT = """
import torch, torch.distributed as dist, fthsdp
from ftruntime.train.model import bucket_groups

bucket_groups.PLAIN_BYTES = 300  # only a model of several buckets sends any during its backward pass
dist.init_process_group("gloo")
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(list(torch.randn(400, 8)), 2)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters(), 0.1), loader, accumulation=2, save_every=2)
for step in job.steps(until=12):
    for x in step:
        y = model(x)
        tokens = 1 + int((x > 0).sum())
        {habit}
        step.backward(y.square().mean(), tokens)
"""
HABITS = {
    "unequal_weights": "pass",
    # A process repeats the body at its first collective, which is in another step after the restart.
    "rare_collective": "if step.number in (1, 10): y.register_hook(lambda grad: dist.all_reduce(grad + 0))",
    "rare_hook": "if step.number in (1, 10): y.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))",
    # The gradients of the first pass are already in the all-reduce when the second one begins.
    "rare_second_pass": "if step.number in (1, 10): step.backward(model(x).abs().mean(), tokens)",
}


@pytest.mark.parametrize(
    ("habit", "ranks"),
    [("unequal_weights", "2"), ("rare_hook", "2"), ("rare_collective", "2"), ("rare_second_pass", "1")],
)
def test_only_the_gradients_that_are_applied_count(crashtest, tmp_path, habit, ranks):
    (tmp_path / "train.py").write_text(SCRIPT.format(habit=HABITS[habit]))
    command = ("fthsdp", "launch", "--replicas", "1:2", "--ranks", ranks, "--", "train.py")
    with contextlib.closing(CrashTest(CrashTestJob(command, folder=tmp_path), crashtest.servers)) as test:
        assert test.prepare(runs=1), str(test.report)
        outcome = test.try_case(read_case([at(7, "job_killed")]))
        output = outcome.run.output.read_text()
    assert not outcome.verdict.findings, output
    assert outcome.verdict.exercised[Aspect.SAMPLES] and outcome.verdict.exercised[Aspect.SUMS]
    # The test's own hooks must not make the job train otherwise than it would without them.
    assert ("the ranks wait for each other" in output) == (habit == "rare_collective")
