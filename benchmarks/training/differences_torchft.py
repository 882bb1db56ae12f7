"""Runs one rank of the job of ``differences.py`` under torchft, in torchft's own interpreter.

It is copied to ``train.py`` beside that job's other files, and needs no package of the project. Rank 0 of
each replica prints each committed step with its number of replicas and all weights.
"""

import json
import os
import sys
import time
from datetime import timedelta

import recipe
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torchft import Manager, ProcessGroupGloo

replica, rank, port, lighthouse = json.loads(sys.argv[1])
store = dist.TCPStore("127.0.0.1", port, 2, is_master=rank == 0)
dist.init_process_group("gloo", store=dist.PrefixStore("replica", store), rank=rank, world_size=2)
torch.manual_seed(0)
model = recipe.Model(0.1)
fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)), shard_placement_fn=lambda param: Shard(0))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=20)),
    load_state_dict=model.load_state_dict,
    state_dict=model.state_dict,
    min_replica_size=1,
    use_async_quorum=False,  # loading a state in another placement takes collectives
    rank=rank,
    world_size=2,
    store_addr="127.0.0.1",
    store_port=port,
    lighthouse_addr=lighthouse,
    replica_id=f"replica_{replica}",
    hostname="127.0.0.1",
)
torch.manual_seed(2 * replica + rank)
parent = os.getppid()
while os.getppid() == parent:
    manager.start_quorum()
    optimizer.zero_grad()
    tokens = torch.randint(16, (2, 9))
    recipe.loss(model(tokens[:, :-1]), tokens[:, 1:]).backward()
    for param in model.parameters():
        manager.allreduce(param.grad.to_local()).wait()
    time.sleep(0.1)
    if manager.should_commit():
        optimizer.step()
        weights = torch.cat([param.detach().full_tensor().flatten() for param in model.parameters()])
        if rank == 0:
            print(
                json.dumps([manager.current_step(), manager.num_participants(), weights.tolist()]), flush=True
            )
