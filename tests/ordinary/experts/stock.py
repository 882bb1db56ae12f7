"""The recipe of ``parts.py`` with torchtitan's own trainer."""

from tests.ordinary.experts import parts  # isort: skip

import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule

if __name__ == "__main__":
    trainer = parts.recipe().build()
    for module in trainer.model_parts[0].modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo has no other reduction
    parts.train(trainer)
    dist.destroy_process_group()
