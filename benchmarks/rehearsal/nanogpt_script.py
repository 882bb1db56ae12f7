"""nanoGPT's ``train.py`` of the working directory, with a Trainer in place of its DDP wrapper and loop."""

import sys
from pathlib import Path
from types import ModuleType

import torch

from fthsdp import RandomBatches, Trainer

sys.path.insert(0, ".")
torch.nn.parallel.DistributedDataParallel = lambda model, device_ids: model
nano, source = ModuleType("train"), Path("train.py").read_text()
exec(compile(source[: source.index("# training loop")], "train.py", "exec"), vars(nano))

job = Trainer(
    nano.model, nano.optimizer, data=RandomBatches(lambda: nano.get_batch("train"), nano.batch_size),
    accumulation=nano.gradient_accumulation_steps, lr=nano.get_lr, max_norm=nano.grad_clip,
)  # fmt: skip
for step in job.steps(until=nano.max_iters):
    for x, y in step:
        with nano.ctx:
            _, loss = nano.model(x, y)
        step.backward(loss)
