"""Compares the planned memory with what a Trainer allocates: ``python -m tests.gpu.memory_cases``."""

from __future__ import annotations

import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from emulator.gpu import install
from fthsdp import Trainer, replica_mesh
from fthsdp.validate.job_file import parse_job
from fthsdp.validate.sizes import gpu_bytes, sizes
from ftruntime.ftar import backends
from ftruntime.ftar.device.sum_buffers import SumBuffers
from ftruntime.ftar.waiting import as_they_come

from .cases import run_cases


class AloneInTheRing:
    """Has FTAR's buffers of sums. Its kernel, which cannot run on a mock GPU, is replaced by a copy."""

    notices = True
    card = b"-"

    def __init__(self, me, options):
        self.sum_buffers = SumBuffers(torch.device(options.device)).take

    def all_reduce(self, summing):
        for bucket in as_they_come(summing):
            gradient = summing.grads[bucket]
            summing.sums[bucket][: len(gradient)].copy_(gradient)
        torch.accelerator.current_stream().synchronize()

    def meet(self, peer, card): ...
    def close(self): ...


def compare(microbatches):
    backends.BACKENDS["ftar"] = AloneInTheRing
    backends._check_system = lambda device: None
    mesh = replica_mesh()
    model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024, bias=False) for _ in range(16))).cuda()
    for module in (*model, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    parameters = sum(parameter.numel() for parameter in model.parameters())
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    data = torch.utils.data.DataLoader(torch.ones(64, 1024))
    trainer = Trainer(model, optimizer, data=data, accumulation=microbatches, config={"compare_every": 0})
    for step in trainer.steps(until=3):
        for x in step:
            step.backward(model(x).float().square().mean())
    job = parse_job(
        f"{{cluster: {{gpus: 1}}, layout: {{replicas: 1}}, runtime: {{microbatches: {microbatches}}},"
        f" model: {{parameters: {parameters}, activations_gib: 0}}}}"
    )
    ratio = torch.cuda.max_memory_allocated() / (gpu_bytes(job) - sizes(job).slots)
    assert 0.97 < ratio < 1.04, ratio  # The layers that FSDP gathers count as activations.
    assert abs(sum(trainer.config.ftar.buckets) / sizes(job).gradients - 1) < 0.001


def case_the_planner_knows_the_memory_of_a_step():
    compare(microbatches=1)


def case_the_planner_knows_the_memory_of_a_step_that_accumulates():
    compare(microbatches=2)


if __name__ == "__main__":
    install("h100:1")
    run_cases(globals())
