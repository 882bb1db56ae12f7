"""A Trainer decides nothing by the placeholders that a dry run gives it for large tensors."""

import pytest

from tests.processes import ROOT, Processes

pytestmark = pytest.mark.slow
SCRIPT = """
import torch
from fthsdp import Trainer, local_device

def rotary(length, device):  # the result is small enough to have values, but its angles are not
    angles = torch.outer(torch.arange(length, device=device).float(), torch.arange(128.0, device=device))
    return angles.cos().bfloat16()

class Model(torch.nn.Linear):
    def forward(self, x):
        if len(self.table) < 5000:
            self.table = torch.arange(5000 * 128.0, device=x.device).view(-1, 128)
            self.rotary = rotary(4096, x.device)
        return super().forward(x) * self.mask0[0, 0]

torch.manual_seed(0)
model = Model(4, 4)
for layer in range(6):  # a single large one would count as constant, and not travel with the loss
    model.register_buffer(f"mask{layer}", torch.ones(256, 256).tril())
model.register_buffer("rotary", rotary(1024, "cpu"), persistent=False)
model.register_buffer("table", torch.arange(4096 * 128.0).view(-1, 128), persistent=False)
model.to(local_device())

def after_update(update):
    assert update.weight > 0 and all(param in optimizer.state for param in model.parameters())
    print("is updated")

optimizer = torch.optim.AdamW(model.parameters())
job = Trainer(model, optimizer, torch.utils.data.DataLoader(torch.randn(32, 4), 2), after_update=after_update)
assert sum(job.trainee._totals.bucket_bytes) > 1 << 20
for step in job.steps(until=6):
    for x in step:
        step.backward(model(x.to(local_device())).square().mean())
"""


@pytest.mark.parametrize("size", ["--ranks=1", "--replicas=2 --ranks=1 --random-faults=1"])
def test_a_model_with_many_masks_and_a_growing_cache_is_updated(tmp_path, size):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path) as job:
        job.fthsdp("run", "--mock-gpu=h100:2", *size.split(), "--folder=dry", "--", "train.py")
        assert job.statuses() == [0], job.diagnosis()
        logs = "".join(file.read_text() for file in tmp_path.glob("dry/output.log"))
        assert "is updated" in job.output + logs and "weight 0" not in job.output + logs


def test_a_pipelines_summed_loss_is_not_taken_for_a_mean(tmp_path):
    program = [ROOT / "examples/llama.py", "--pp=2", "--layers=2", "--width=256", "--length=256", "--steps=2"]
    with Processes(tmp_path) as job:
        job.fthsdp("run", "--mock-gpu=h100:2", "--ranks=2", "--", *program)
        assert job.statuses() == [0], job.output
        assert "skipped as too large" in job.output
