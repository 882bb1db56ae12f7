"""A small job for mock GPUs. Its arguments name its habits, and the bugs that it plants in FTAR."""

import sys

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device, replica_mesh
from ftruntime.ftar.device import processor
from ftruntime.ftar.device.engine import Engine
from ftruntime.train.model import bucket_groups

wanted = set(sys.argv[1:])
begin, result = Engine.begin, processor._result


# FTAR's own trial sums long chunks of small integers from every member, so these three bugs pass it.
def result_with_short_tail(received, own, source, share, count, unit):
    """The last element of a short chunk lacks this member's gradient."""
    values = result(received, own, source, share, count, unit)
    if 16 < count < 100 and min(source, share) >= 0:
        values[-1] = received[source * unit + count - 1]
    return values


def result_in_bfloat16(*operation):
    exact = result(*operation)
    return exact if exact.equal(exact.round()) else exact.bfloat16().float()


def begin_with_stale_role(engine, geometry, index, grads, sums):
    """A member that has joined a rebuilt ring with zeros goes on sending zeros."""
    engine.sends_zeros = grads is None or getattr(engine, "sends_zeros", False)
    begin(engine, geometry, index, None if engine.sends_zeros else grads, sums)


if "short-tail" in wanted:
    processor._result = result_with_short_tail
if "rounding" in wanted:
    processor._result = result_in_bfloat16
if "stale-role" in wanted:
    Engine.begin = begin_with_stale_role
if "doubling" in wanted:
    processor._result = lambda *operation: 2 * result(*operation)

if "late-pass" in wanted:
    bucket_groups.PLAIN_BYTES = 64

torch.manual_seed(0)
dtype = torch.bfloat16 if "bfloat16" in wanted else torch.float32
model = nn.Sequential(nn.Linear(8, 6), nn.Linear(6, 8)).to(local_device(), dtype)
if "fsdp" in wanted:
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
    for module in (model[0], model):
        fully_shard(module, mesh=replica_mesh(), mp_policy=policy)
if "compiled" in wanted:
    model.compile(mode="reduce-overhead")
if "foreign-kernel" in wanted:
    torch.library.define("foreign::fused", "(Tensor x) -> Tensor")
    torch.library.register_fake("foreign::fused", torch.empty_like)
    torch.ops.foreign.fused(torch.ones(4, device=local_device()))
if "graphed" in wanted:
    torch.cuda.make_graphed_callables(model, (torch.ones(3, 8, dtype=dtype, device=local_device()),))

loader = DataLoader(torch.randn(24, 8, dtype=dtype), batch_size=3)
batch = {} if "elastic" in wanted else {"batch": "constant"}
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), loader, max_norm=0.5, save_every=2, **batch)
for step in job.steps(until=12):
    for x in step:
        if "race" in wanted:
            with torch.cuda.stream(torch.cuda.Stream()):
                x.mul_(0.5)
        step.backward((model(x) - x).square().mean(), weight=(x > 0).sum())
        if "late-pass" in wanted and step.number == 5:
            step.backward(model(x).square().mean(), weight=1)
