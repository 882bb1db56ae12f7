"""Exports with Megatron's own checkpoints into the folder that its argument names."""

import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing


def request(function, arguments, finalizers):
    return SimpleNamespace(execute_sync=lambda: function and function(*arguments))


# Megatron-Core 0.21 saves in the background only with NVRx, which the development environment lacks.
sys.modules["nvidia_resiliency_ext.checkpointing.async_ckpt.core"] = SimpleNamespace(AsyncRequest=request)
dist.init_process_group("nccl")
torch.cuda.set_device(dist.get_rank())
weight = torch.ones(4, device="cuda")
offsets = (0, dist.get_rank(), dist.get_world_size())
state = {"weight": dist_checkpointing.ShardedTensor.from_rank_offsets("weight", weight, offsets), "step": 3}
dist_checkpointing.save(state, sys.argv[1])
dist_checkpointing.save(state, checkpoint_dir=sys.argv[1], async_sharded_save=True).execute_sync()
loaded = dist_checkpointing.load(state, sys.argv[1])
assert loaded["step"] == 3 and torch.equal(loaded["weight"], weight)
