"""The host waits at one line while the GPU evaluates, and at the same line when it hangs."""

import pytest

from tests.processes import Processes

SCRIPT = """
import ctypes, os, torch
from fthsdp import Trainer, local_device

model, driver = torch.nn.PReLU(8, device=local_device()), ctypes.CDLL("libcuda.so.1")
data = torch.utils.data.DataLoader(torch.ones(64, 8))
config = {"timeouts": {"round": 12, "chunk": 5}}
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, config=config)
held_out = torch.ones(1, 8, device=local_device())

@torch.no_grad()
def evaluate(batches, milliseconds):
    for _ in range(batches):
        loss = model(held_out).mean()
        driver.run_kernel(milliseconds)
        float(loss)
    print("evaluated", flush=True)

for step in job.steps(until=6):
    if step.number == 3:
        evaluate(25, 1000)
    if step.number == 5 and os.environ["FTHSDP_LIFE"] == "0":
        evaluate(1, 500_000)
    for x in step:
        step.backward(model(x.to(local_device())).mean())
"""


@pytest.mark.real_time
def test_an_evaluation_on_the_gpu_is_spared_and_a_kernel_that_hangs_is_not(stand_in, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path, **stand_in) as job:
        job.fthsdp("launch", "--replicas=1", "--max-restarts=0", "--", "train.py")
        assert job.statuses() == [0], job.output
    before, _ = job.output.split("seems to hang")
    assert "evaluated" in before and "rolls back" not in job.output, job.output


WAITING_SCRIPT = """
import datetime, time, torch, torch.distributed as dist
from fthsdp import Trainer, local_device

model = torch.nn.PReLU(8, device=local_device())
dist.init_process_group("cpu:gloo,cuda:nccl")
groups = [dist.new_group(backend="nccl", timeout=datetime.timedelta(seconds=s)) for s in (8, 7200)]
data = torch.utils.data.DataLoader(torch.ones(64, 8))
for step in Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data).steps(until=3):
    if step.number:
        time.sleep(12 * dist.get_rank() * (step.number == 2))
        dist.all_reduce(torch.ones(1, device=local_device()), group=groups[0])
    for x in step:
        step.backward(model(x.to(local_device())).mean())
print([group._get_backend(local_device()).options._timeout.seconds for group in groups])
"""


@pytest.mark.real_time
def test_a_wait_that_outlasts_the_scripts_nccl_timeout_kills_no_rank(gpus, tmp_path):
    (tmp_path / "train.py").write_text(WAITING_SCRIPT)
    with Processes(tmp_path, **gpus) as job:
        job.fthsdp("launch", "--replicas=1", "--ranks=2", "--max-restarts=0", "--", "train.py")
        assert job.statuses() == [0] and "[1800, 7200]" in job.output, job.output
