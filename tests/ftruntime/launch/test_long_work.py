"""Sound scripts whose work outlasts their timeouts end with the plain loop's weights, without a retry."""

import json

import pytest
from torch.utils.data import DataLoader

from tests.processes import Processes
from tests.timeouts import unless_starved

from . import long_work

RESTARTS = {
    "slow_first_step+evaluation+compilation+compiler_process+slow_writes": 0,
    "evaluation_at_one_rank": 0,
    "busy_loader_worker": 0,
    "loader_worker_in_bursts": 0,
    "call_that_holds_the_gil+slow_hook": 0,
    "waiting_loader": 1,
    "remote_evaluations": 2,
    "hang_beside_monitors": 1,
}


def plain_weights():
    model, optimizer = long_work.new_model()
    for x in list(DataLoader(long_work.Samples(None), 2))[: long_work.STEPS]:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model.weight[0].tolist()


@pytest.mark.real_time
@pytest.mark.parametrize("kind", RESTARTS)
def test_long_work_completes_and_restarts_only_if_it_shows_no_advance_and_is_saved(tmp_path, kind):
    ranks = 2 if kind == "evaluation_at_one_rank" else 1
    with Processes(tmp_path, FTHSDP_HANG_SECONDS="120", WANDB_ERROR_REPORTING="false") as job:
        options = "--replicas", 1, "--ranks", ranks, "--max-restarts", 0
        job.fthsdp("launch", *options, "--", long_work.__file__, *kind.split("+"))
        assert job.statuses() == [0], job.output
        result = json.loads((tmp_path / "result.json").read_text())
        assert result["weights"] == pytest.approx(plain_weights())
        with unless_starved():
            assert result["restarts"] == RESTARTS[kind] and "rolls back" not in job.output, job.output


@pytest.mark.real_time
def test_the_only_replica_outlasts_its_waits_if_the_limit_for_hangs_is_off(tmp_path):
    with Processes(tmp_path, FTHSDP_HANG_SECONDS="0") as job:
        kinds = "slow_hook", "slow_writes"
        job.fthsdp("launch", "--replicas", 1, "--", long_work.__file__, *kinds)
        assert job.statuses() == [0] and "restart 1" not in job.output, job.output


@pytest.mark.real_time
def test_a_replica_that_works_while_the_other_trains_on_is_not_restarted(tmp_path):
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas", 2, "--", long_work.__file__, "evaluation_at_one_replica")
        assert job.statuses() == [0] and "restart 1" not in job.output, job.output
