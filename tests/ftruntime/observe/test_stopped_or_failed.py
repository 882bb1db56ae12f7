"""A job that has failed is not shown as stopped on request, even if its last step is saved."""

import atexit
import contextlib
from functools import partial

import pytest
import torch
import torch._dynamo  # optimizers import it, and each fork would again
from click.testing import CliRunner
from msgspec.structs import replace
from torch.utils.data import DataLoader

from fthsdp import Trainer
from fthsdp.commands.status import status
from ftruntime.health.failure_causes import FailureCause, JobFailure
from ftruntime.launch.history import HistoryKeeper
from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.launch.run_status import RunStatus
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import Stance, gone
from ftruntime.stores.at_rest import write_pulse
from ftruntime.stores.durable import DurableRegister
from tests.ftruntime.forked_jobs import Forked
from tests.ftruntime.protocol.test_steering import training

ABSENT = gone(MemberId(0, 2))
ON_NOTICE = replace(gone(MemberId(1, 1)), stance=Stance.RUNNING)
GIVEN_UP = JobFailure(0.0, 0, FailureCause.EXCEPTION, "", "given_up", restart=1, step=30)
PREEMPTED = JobFailure(0.0, -1, FailureCause.PREEMPTED, "", "job_ended", step=30)
ENDS = {
    "Ctrl-C": ([ON_NOTICE], [], "stopped"),
    "SIGTERM takes all hosts": ([ABSENT], [PREEMPTED], "stopped"),
    "SIGTERM after a replica was given up": ([ABSENT, ON_NOTICE], [GIVEN_UP, PREEMPTED], "stopped"),
    "Ctrl-C some steps after that": ([ABSENT, ON_NOTICE], [replace(GIVEN_UP, step=20)], "stopped"),
    "Ctrl-C in the next launch": ([ON_NOTICE], [replace(GIVEN_UP, restart=0)], "stopped"),
    "the last replica is given up": ([ABSENT], [GIVEN_UP], "dead"),
    "too few replicas are left": ([ABSENT, ON_NOTICE], [GIVEN_UP], "dead"),
    "SIGKILL while a replica is absent": ([ABSENT], [replace(GIVEN_UP, step=20)], "dead"),
}


@pytest.mark.parametrize(("records", "failures", "word"), ENDS.values(), ids=ENDS)
def test_a_job_with_its_last_step_saved_is_stopped_only_by_a_signal(tmp_path, records, failures, word):
    with contextlib.closing(DurableRegister(tmp_path / "store")) as store:
        store.execute(s.Cas(0, 0, replace(training(30), incarnations=((2, "a"), (1, "b")))), 0.0)
        for record in records:
            store.execute(s.Put(record), 0.0)
        store.commit()
    write_pulse(tmp_path / "store", [])
    (tmp_path / "lives").mkdir()
    keeper = HistoryKeeper(tmp_path / "lives", lambda failure: None)
    for failure in failures:
        keeper.add(failure)
    keeper.store()
    assert RunStatus(str(tmp_path), "job").read()["status"] == word


def script():
    atexit._clear()
    model = torch.nn.Linear(2, 2)
    job = Trainer(model, torch.optim.SGD(model.parameters(), lr=0.1), data=DataLoader(torch.ones(99, 2)))
    for step in job.steps(9):
        for batch in step:
            if job.me.replica == 2 and step.number >= 3:
                raise OSError("the step fails")
            step.backward(model(batch).sum())


@pytest.mark.slow
def test_a_job_that_lacks_its_quorum_saves_and_is_dead(tmp_path):
    options = Options((__file__,), 3, 1, tmp_path, rest=0.0, tries=1, min_replicas=3)
    assert not LaunchedJob(options, partial(Forked, script)).run()
    found = RunStatus(str(tmp_path), "job").read()
    assert found["saved"]["step"] == found["step"] > 0
    assert found["status"] == "dead"
    assert CliRunner().invoke(status, [str(tmp_path)]).exit_code == 1
