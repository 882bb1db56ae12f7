"""A job with ``--store`` continues after it has lost that store's content, or its folder."""

import re
import shutil
import sys

import pytest

from emulator.virtual.workers.ports import free_port
from tests.ftruntime.stores.served import TOKEN
from tests.processes import Processes

SCRIPT = """
import sys, torch
from fthsdp import Trainer

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
loader = torch.utils.data.DataLoader(torch.randn(512, 8), 8)
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.01), loader,
              after_update=lambda update: print("@step", update.step, flush=True))
for step in job.steps(until=int(sys.argv[1])):
    for x in step:
        step.backward(model(x).square().mean())
"""


@pytest.mark.slow
def test_the_job_continues_with_a_new_folder_and_with_new_stores(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with Processes(tmp_path, FTHSDP_TOKEN=TOKEN) as job:

        def new_store():
            port = free_port()
            job.start(sys.executable, "-m", "ftruntime.stores.serve", f"--folder={port}", f"--port={port}")
            return f"--store=127.0.0.1:{port}"

        def launch(*words):
            launcher = job.fthsdp("launch", "--replicas=1", "--checkpoints=saved", *words)
            assert job.exit_status(launcher) == 0, job.output

        launch(store := new_store(), "--", "train.py", 2)
        shutil.rmtree(tmp_path / "run")
        launch(store, "--", "train.py", 4)
        launch(new_store(), "--", "train.py", 6)
        job.fthsdp("node", f"127.0.0.1:{(port := free_port())}", "--", "train.py", 8)
        launch(new_store(), "--ranks-per-node=1", "--interface=lo", f"--port={port}")
        assert re.findall(r"@step (\d)", job.output) == list("12345678")
        assert "in backoff" not in job.output
