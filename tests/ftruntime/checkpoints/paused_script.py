"""Trains an adapter on a GPU, and writes what a pause and a save copy to the host into FOLDER/RANK.json."""

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard

from fthsdp import Trainer, replica_mesh
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model import device_checksums
from ftruntime.train.model.accelerator import OnDevice

moved = []


def count(owner, name, size):
    plain = getattr(owner, name)
    setattr(owner, name, lambda *args: moved.append(size(*args)) or plain(*args))


count(OnDevice, "save", lambda memory, part, *rest: len(part))
count(OnDevice, "fetch", lambda memory, part, *rest: len(part))
count(device_checksums, "_on_host", lambda batch: sum(map(len, batch)))
ranks = int(os.environ.get("WORLD_SIZE", "1"))
mesh = replica_mesh() if ranks > 1 else None
torch.manual_seed(0)
base = torch.nn.Sequential(*(torch.nn.Linear(400, 400, bias=False) for _ in range(8))).requires_grad_(False)
model = torch.nn.Sequential(base, torch.nn.Linear(400, 2)).cuda()
size = sum(param.nbytes for param in base.parameters()) / ranks
if mesh is not None:
    fully_shard(model, mesh=mesh)
loader = torch.utils.data.DataLoader(torch.randn(64, 400), 2)
job = Trainer(model, torch.optim.AdamW(model[1].parameters()), loader, save_every=2, within_replica=True)
found = {}
for step in job.steps(until=5):
    if step.number == 1:
        moved.clear()
        began_s = time.perf_counter()
        with job.pause():
            pass
        found |= {"pause": sum(moved) / size, "pause_s": time.perf_counter() - began_s}
        moved.clear()
    if step.number == 3:
        while not any(job.driver.checkpoint_writer.folder.glob("step-2-*/recorded.json")):
            time.sleep(0.05)
        found["save"] = sum(moved) / size
        shard = getattr(base[3].weight, "_local_tensor", base[3].weight).data
        before = shard.clone()
        try:
            with job.pause():
                shard[17, 5] += 1
        except ConfigError as error:
            found |= {"refusal": str(error), "is_restored": torch.equal(shard, before)}
    for x in step:
        step.backward(model(x.cuda()).square().mean())
Path(sys.argv[1], f"{job.me.position}.json").write_text(json.dumps(found))
