"""The recipe of ``parts.py`` with torchtitan's own trainer."""

from tests.jobs.ordinary.experts import parts  # isort: skip

import os

import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule

if __name__ == "__main__":
    recipe = parts.recipe()
    # On CPUs the initial weights depend on the number of shards, and a converted replica has two.
    recipe.parallelism.data_parallel_replicate_degree = int(os.environ["WORLD_SIZE"]) // 2
    trainer = recipe.build()
    for module in trainer.model_parts[0].modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo has no other reduction
    parts.train(trainer)
    dist.destroy_process_group()
