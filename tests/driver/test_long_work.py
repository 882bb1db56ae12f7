"""Sound scripts whose work outlasts their timeouts end with the plain loop's weights, without a retry."""

import json

import pytest
from torch.utils.data import DataLoader

from tests.processes import Processes

from . import long_work

LOOK_LIKE_HANGS = {"remote_evaluations", "call_that_holds_the_gil", "waiting_loader"}


def plain_weights():
    model, optimizer = long_work.new_model()
    for x in list(DataLoader(long_work.Samples(None), 2))[: long_work.STEPS]:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model.weight[0].tolist()


@pytest.mark.real_time
@pytest.mark.parametrize("kind", [*long_work.IN_BODY, *long_work.IN_LOADER])
def test_long_work_completes_and_restarts_once_only_if_it_shows_no_advance(tmp_path, kind):
    ranks = 2 if kind == "evaluation_at_one_rank" else 1
    with Processes(tmp_path) as job:
        job.fthsdp(
            "launch", "--replicas", 1, "--ranks", ranks, "--max-restarts", 0, "--", long_work.__file__, kind
        )
        assert job.statuses() == [0], job.output
        result = json.loads((tmp_path / "result.json").read_text())
        assert result["restarts"] == (kind in LOOK_LIKE_HANGS), job.output
        assert result["weights"] == pytest.approx(plain_weights())
