"""A launch without ``--replicas`` starts one replica, and a stored job keeps its number."""

import shutil

import pytest

from tests.processes import Processes

SCRIPT = """
import sys, torch
fthsdp = __import__("fthsdp") if "hidden" in sys.argv else None
{imports}
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(256, 4), 8)
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), loader)
for step in job.steps(until=int(open("until").read())):
    for x in step:
        step.backward(model(x).mean())
if job.is_main:
    open("size", "w").write(f"{{job.step}} {{job.me.replicas}}")
"""


def launch(job, until, *words):
    """Return the step and the replicas with which the job has ended."""
    (job.folder / "until").write_text(str(until))
    assert job.exit_status(job.fthsdp("launch", *words)) == 0, job.output
    return tuple(map(int, (job.folder / "size").read_text().split()))


@pytest.mark.slow
@pytest.mark.forks
def test_a_job_has_one_replica_unless_asked_and_then_keeps_its_number(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.format(imports="import fthsdp"))
    with Processes(tmp_path) as job:
        assert launch(job, 1, "--checkpoints=volume", "--", "train.py") == (1, 1)
        assert launch(job, 2, "--replicas=3", "--", "train.py") == (2, 3)
        assert launch(job, 3, "train.py") == (3, 3)
        shutil.rmtree(tmp_path / "run")
        assert launch(job, 4, "--checkpoints=volume", "--", "train.py") == (4, 3)


@pytest.mark.slow
@pytest.mark.forks
def test_a_job_keeps_its_replicas_although_no_import_shows_its_trainer(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.format(imports=""))
    with Processes(tmp_path) as job:
        assert launch(job, 1, "--replicas=2", "--", "train.py", "hidden") == (1, 2)
        assert launch(job, 2, "train.py", "hidden") == (2, 2)
