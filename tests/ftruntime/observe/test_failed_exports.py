"""The status of a job whose script fails after its loop agrees with the launcher, which fails."""

import atexit
from functools import partial

import pytest
import torch
import torch._dynamo  # optimizers import it, and each fork would again
from torch.utils.data import DataLoader

from fthsdp import Trainer
from fthsdp.commands import status
from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.launch.run_status import RunStatus
from tests.ftruntime.forked_jobs import Forked

pytestmark = pytest.mark.slow


def script(fails):
    atexit._clear()
    model = torch.nn.Linear(2, 2)
    job = Trainer(model, torch.optim.SGD(model.parameters(), lr=0.1), data=DataLoader(torch.ones(99, 2)))
    for step in job.steps(3):
        for batch in step:
            step.backward(model(batch).sum())
    if job.me.replica in fails:
        raise OSError("the export fails")


@pytest.mark.parametrize(
    ("fails", "title", "states"),
    [
        ((), "ended normally", ["finished", "finished"]),
        ((0,), "trained its last step, but replica 0 has failed", ["down", "finished"]),
        ((0, 1), "trained its last step, but then failed", ["down", "down"]),
    ],
    ids=["at no replica", "at one replica", "at all replicas"],
)
def test_a_script_that_fails_after_its_loop_has_not_ended_normally(tmp_path, fails, title, states):
    options = Options((__file__,), 2, 1, tmp_path, rest=0.0, tries=1)
    assert LaunchedJob(options, partial(Forked, partial(script, fails))).run() == (not fails)
    found = RunStatus(str(tmp_path), "job").read()
    assert status._summary(found)[0].startswith(f"job: {title}, step 3")
    frame = status.frame(found)
    assert (frame["title"], frame["states"]) == (f"job: {title}", states)
