"""A launched job whose ranks hang: one line names the culprit, and only its host is charged."""

import pytest

from ftruntime.observe.messages import PREFIX
from tests.ftruntime.launch import hangs
from tests.processes import Processes

pytestmark = pytest.mark.slow


@pytest.mark.real_time
def test_the_hosts_of_a_hung_start_a_hung_stage_and_a_frozen_leader_are_charged(tmp_path):
    start, stage, leader = hangs.run("fsdp+pp", ["start-lock:2", "backward:1", "sigstop:0"], tmp_path)
    assert (start.verdict, stage.verdict, leader.verdict) == ("right", "right", "right")
    assert "its start waits for rank 2: it is in deadlocked (hanging_job.py:" in start.cause
    assert "waits for rank 1: " in stage.cause and " in stuck (hanging_job.py:" in stage.cause
    assert "rank 0 is frozen" in leader.cause
    lines = PREFIX.sub("", (tmp_path / "output.txt").read_text()).splitlines()
    named = {line.partition(":")[0] for line in lines if line.startswith("replica 0 waits for rank")}
    assert named == {"replica 0 waits for rank 1", "replica 0 waits for rank 0"}


SLOW_RANK = """
import os, time, torch
from torch.distributed.fsdp import fully_shard
from fthsdp import Trainer, replica_mesh
from ftruntime.driver.handlers import slow_rank_reports

def dawdle(gradient):
    time.sleep(0.4 if os.environ["RANK"] == "1" else 0)

slow_rank_reports.SAMPLE_S = 0.02
mesh = replica_mesh()
model = fully_shard(torch.nn.Linear(4, 4), mesh=mesh)
data = torch.utils.data.DataLoader(torch.ones(64, 4))
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data=data, config={"slow_seconds": 0.1})
for step in job.steps(until=150):
    for x in step:
        loss = model(x).mean()
        loss.register_hook(dawdle)
        step.backward(loss)
"""


@pytest.mark.real_time
def test_a_rank_that_is_slow_in_every_step_of_a_lone_replica_is_named_with_its_line(tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_RANK)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=1", "--ranks=2", "--", "slow.py")
        job.until_printed("straggler")
    line = next(line for line in job.output.splitlines() if "straggler" in line)
    assert "straggler: rank 1 on host " in line and "most often in dawdle (slow.py:8)" in line
