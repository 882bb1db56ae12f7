"""``stock.py`` as docs/frameworks.md converts it."""

from tests.jobs.ordinary.experts import parts  # isort: skip

import torch.distributed as dist

from fthsdp.titan import FaultTolerantTrainer

if __name__ == "__main__":
    parts.train(FaultTolerantTrainer(parts.recipe()))
    dist.destroy_process_group()
