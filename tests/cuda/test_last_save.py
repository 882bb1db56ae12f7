"""The only replica saves while a rank's launch queue is full behind a collective (``waiting_job.py``)."""

import re
from pathlib import Path

import pytest

from tests.processes import Processes

pytestmark = pytest.mark.real_time
ABORTS = "aborts its collectives"


def lives(variables, folder, *faults):
    """Return for each fault the output of its life, the launcher's reason, and the step of the next life."""
    with Processes(folder, **variables) as job:
        script = Path(__file__).with_name("waiting_job.py")
        job.fthsdp("launch", "--replicas=1", "--ranks=2", "--rest=0.01", "--", script, *faults)
        for life in range(len(faults) + 1):
            job.runs_until(lambda life=life: job.output.count("rank 0 begins") > life)
    outputs = job.output.split("rank 0 begins")[1:-1]
    reasons = [re.search(r"in backoff, (.*)", output)[1] for output in outputs]
    steps = list(map(int, re.findall(r"rank 0 begins at step (\d+)", job.output)))
    assert "DistBackendError" not in job.output, "an error of the abort hides the cause"
    return outputs, reasons, steps[1:]


@pytest.mark.parametrize("launch", ["waits", "blocks"])
def test_no_step_is_lost_after_an_exception_a_hang_or_sigterm(gpus, tmp_path, launch):
    faults = [f"{fault}+{launch}" for fault in ("raises", "hangs", "raises+routine", "sigterm")]
    outputs, reasons, steps = lives(gpus, tmp_path, *faults)
    assert steps == [4, 8, 12, 16], outputs
    assert all(re.match("rank 1.*OSError", reason) for reason in reasons[0:3:2]), reasons
    assert "waits for rank 1" in reasons[1]
    if gpus:
        assert all("launch queue is full" in output for output in outputs)
        assert [ABORTS in output for output in outputs] == [launch == "blocks"] * 4


def test_the_abort_waits_for_all_updates_and_garbage_behind_it_is_not_saved(stand_in, tmp_path):
    faults = ("raises+blocks+update", "raises+blocks+garbage", "raises+garbage")
    outputs, reasons, steps = lives(stand_in, tmp_path, *faults)
    assert outputs[0].index("the update is done") < outputs[0].index("communicator aborted")
    assert steps == [4, 4, 8], "without an abort that kernel never runs, and the state is sound"
    assert "may have written garbage" in outputs[1]
    assert all(re.match("rank 1.*OSError", reason) for reason in reasons), reasons


def test_a_compiled_model_saves_with_tritons_launcher(gpus, tmp_path):
    variables = {**gpus, "TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER": "0"}
    _, (reason,), steps = lives(variables, tmp_path, "hangs+blocks+compiled")
    assert steps == [4] and "waits for rank 1" in reason


def test_a_rank_that_waits_in_inductors_launcher_is_not_blamed(gpus, tmp_path):
    variables = {**gpus, "TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER": "1", "FTHSDP_HANG_SECONDS": "40"}
    outputs, reasons, _ = lives(variables, tmp_path, "hangs+compiled", "raises+compiled")
    assert not re.search("waits for rank 0|rank 0 is frozen", "".join(outputs))
    # Rank 1 and the launcher reach the same limit within a second, and the first of them gives the reason.
    said = outputs[0] if "has had no heartbeat" in reasons[0] else reasons[0]
    assert "TORCHINDUCTOR_USE_STATIC_CUDA_LAUNCHER=0" in said
    assert "a read has failed" in outputs[1]
