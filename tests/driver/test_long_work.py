"""Sound scripts whose work outlasts their timeouts end with the plain loop's weights, without a retry."""

import json

import pytest
from torch.utils.data import DataLoader

from tests.processes import Processes

from . import long_work

ADVANCE = [
    "slow_first_step+evaluation+compilation+compiler_process+slow_writes",
    "evaluation_at_one_rank",
    "busy_loader_worker",
]
LOOK_LIKE_HANGS = ["remote_evaluations", "call_that_holds_the_gil", "waiting_loader"]


def plain_weights():
    model, optimizer = long_work.new_model()
    for x in list(DataLoader(long_work.Samples(None), 2))[: long_work.STEPS]:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model.weight[0].tolist()


@pytest.mark.real_time
@pytest.mark.parametrize("kind", ADVANCE + LOOK_LIKE_HANGS)
def test_long_work_completes_and_restarts_once_only_if_it_shows_no_advance(tmp_path, kind):
    ranks = 2 if kind == "evaluation_at_one_rank" else 1
    with Processes(tmp_path) as job:
        options = "--replicas", 1, "--ranks", ranks, "--max-restarts", 0
        job.fthsdp("launch", *options, "--", long_work.__file__, *kind.split("+"))
        assert job.statuses() == [0], job.output
        result = json.loads((tmp_path / "result.json").read_text())
        assert result["restarts"] == (kind in LOOK_LIKE_HANGS), job.output
        assert result["weights"] == pytest.approx(plain_weights())
