"""Saves in several ways into the folder that its argument names, which holds a trained ``step-9``."""

import os
import shutil
import sys
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
from torch.distributed.fsdp import fully_shard

from fthsdp import Sharded, Trainer, replica_mesh

folder = Path(sys.argv[1])
os.environ["FTHSDP_CHECKPOINTS"] = str(folder)
torch.distributed.init_process_group("cpu:gloo,cuda:nccl")
mesh = replica_mesh()
model = fully_shard(torch.nn.Linear(8, 8).cuda(), mesh=mesh)
data = Sharded(lambda shard, shards: [torch.full((2, 8), shard + n / 10) for n in range(9)], 2)
job = Trainer(model, torch.optim.SGD(model.parameters()), data, batch="constant", save_every=1)
for step in job.steps(until=2):
    for x in step:
        step.backward(model(x).mean())
for kind in AsyncCheckpointerType:  # training goes on beside the save, and its folder is then written into
    saving = dcp.async_save(model.state_dict(), checkpoint_id=kind.value, async_checkpointer_type=kind)
    for _ in range(20):
        torch.distributed.all_reduce(torch.ones(1).cuda())
    saving.result()
    torch.save({}, f"{kind.value}/scheduler.pt")
dcp.save(model.state_dict(), checkpoint_id=folder / "step-9")
dcp.async_save(model.state_dict(), storage_writer=dcp.FileSystemWriter(folder / "step-10")).result()
dcp.load(model.state_dict(), checkpoint_id=folder / "step-10")
for name in ("a", "b", "c", f"d{mesh.get_rank()}"):
    dcp.save(model.state_dict(), checkpoint_id=f"{name}/model")
torch.save({}, "a/model/scheduler.pt")
Path("b/config.json").write_text("{}")
save_file({}, "c/model/adapter.safetensors")
shutil.rmtree(f"d{mesh.get_rank()}")
if mesh.get_rank() == 0:
    (folder / "step-9").rename(folder / "old")
    shutil.rmtree(folder / "old")
