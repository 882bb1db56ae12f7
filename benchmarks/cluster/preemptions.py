"""Preempts a job again and again, and counts what it leaves in a real S3 server and what a start asks of it.

Each launch has a launcher and a node with an empty folder, and ends by SIGTERM after some saves.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from emulator.virtual.workers.ports import free_port
from ftruntime.checkpoints.object_path import location
from ftruntime.launch.run_status import RunStatus
from tests.ftruntime.checkpoints.s3 import BUCKET, S3Server
from tests.ftruntime.stores.served import TOKEN
from tests.processes import Processes

PLACE = f"s3://{BUCKET}/job"
SCRIPT = """
import time, torch
from fthsdp import Trainer
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(4096, 4), 2)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
job = Trainer(model, optimizer, loader, after_update=lambda _: print("updated", flush=True), save_every=4)
for step in job.steps(until=2000):
    time.sleep(0.5)
    for x in step:
        step.backward(model(x).square().mean())
"""


def launch(job: Processes, server: S3Server, steps: int) -> int:
    """Train so many ``steps`` and be preempted. Return the number of requests up to the first update."""
    shutil.rmtree(job.folder / "run", ignore_errors=True)
    server.relay.requests.clear()
    (job.folder / "output.txt").write_text("")
    port = free_port()
    options = f"--replicas=1 --ranks-per-node=1 --interface=lo --port={port} --store-port={free_port()}"
    pods = [
        job.fthsdp("launch", *options.split(), "--checkpoints", PLACE),
        job.fthsdp("node", f"127.0.0.1:{port}", "--", "train.py"),
    ]
    job.until_printed("updated")
    # The launcher's look for a successor goes by the clock.
    requests = sum(b"launchers-" not in line for line in server.relay.requests)
    job.until(lambda: job.output.count("updated") >= steps)
    for pod in pods:
        pod.terminate()
    for pod in pods:
        job.exit_status(pod)
    return requests


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preemptions", type=int, default=10)
    parser.add_argument("--steps", type=int, default=16, help="of each launch; every fourth is saved")
    asked = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(S3Server(Path(folder))) as server,
        closing(Processes(Path(folder), FTHSDP_TOKEN=TOKEN, **server.variables)) as job,
    ):
        os.environ.update(server.variables)
        server.make_bucket()
        Path(folder, "train.py").write_text(SCRIPT)
        print("| preemptions before | requests of the start | copies of the state after it |\n|--:|--:|--:|")
        for number in range(asked.preemptions + 1):
            requests = launch(job, server, asked.steps)
            copies = len(list(location(PLACE).glob("*/*/*.distcp")))
            print(f"| {number} | {requests} | {copies} |", flush=True)
        status = RunStatus(f"{folder}/run", "job").read()
        print(json.dumps({key: status[key] for key in ("step", "saved", "failure_counts", "goodput")}))


if __name__ == "__main__":
    main()
