"""The runtime frees no gradient too early, whichever stream has allocated it:
``python -m tests.emulator.gpu.free_cases``."""

import os

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.testing import assert_close
from torch.utils.data import DataLoader

from emulator.gpu import install
from fthsdp import Trainer, replica_mesh
from ftruntime.train.model import _own_memory, bucket_groups
from ftruntime.train.model.bucket_groups import local

from .cases import run_cases, sum_as_several_replicas_do

WIDTH, STEPS, ACCUMULATION = 16, 4, 2
ROWS = torch.randn(WIDTH * STEPS * ACCUMULATION, WIDTH, generator=torch.Generator().manual_seed(0))


def layers(count):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(count))).cuda()


def weights_of(model):
    torch.cuda.synchronize()
    return [local(param).cpu() for param in model.parameters()]


def compare(make, losses_of=lambda model, x, index: {None: model(x).float().square().mean()}, named=None):
    """Train a model of ``make`` in a plain loop, which frees no gradient, and another with a Trainer."""
    plain, batches = make(), iter(ROWS.split(WIDTH))
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for _ in range(STEPS):
        for index in range(ACCUMULATION):
            for loss in losses_of(plain, next(batches).cuda(), index).values():
                (loss / ACCUMULATION).backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    expected = weights_of(plain)
    assert not machine.races, "the plain loop must be sound"

    model = make()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    settings = {"accumulation": ACCUMULATION, "losses": named and named(model)}
    for step in Trainer(model, optimizer, DataLoader(ROWS, WIDTH), **settings).steps(STEPS):
        for index, x in enumerate(step):
            for name, loss in losses_of(model, x, index).items():
                step.backward(loss, name=name)
    assert_close(weights_of(model), expected, rtol=1e-4, atol=1e-5)
    assert not machine.races


def sharded(**options):
    model = layers(4)
    for module in (*model, model):
        fully_shard(module, mesh=replica_mesh(), **options)
    return model


def compare_fsdp():
    def reduced_once(model, x, index):
        model.set_requires_gradient_sync(index == ACCUMULATION - 1)
        return {None: model(x).square().mean()}

    compare(sharded)
    compare(sharded, reduced_once)
    compare(lambda: sharded(mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32)))
    compare(lambda: sharded(mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16)))
    compare(sharded, lambda model, x, index: {"all": model(x).square().mean()}, lambda model: {"all": model})


def case_fsdp_groups_of_one_rank_in_the_only_replica():
    compare_fsdp()


def case_fsdp_groups_of_one_rank_in_one_of_several_replicas():
    sum_as_several_replicas_do()
    os.environ["FTHSDP_SUMS"] = "nccl"
    compare_fsdp()


def case_fsdp_groups_of_one_rank_hold_no_gradient_back():
    """torch's allocator would not reuse such a block until the host has seen the GPU pass it."""
    held_back, record_stream = [], machine.record_stream

    def noted(address, stream):
        record_stream(address, stream)
        held_back.extend(block.requested for block in machine.blocks() if block.recorded_streams)

    machine.record_stream = noted
    compare(sharded)
    assert 4 * (WIDTH + 1) * WIDTH not in held_back


def two_branches(side, model, x):
    """Return the outputs of two layers. The second runs on ``side``, which first prepares its input."""
    main = torch.cuda.current_stream()
    with torch.cuda.stream(side):
        masks = [torch.ones(WIDTH, WIDTH, device="cuda") for _ in range(16)]  # they take all freed blocks
        side.wait_stream(main)
        second = model[1](x * masks[0])
    main.wait_stream(side)
    second.record_stream(main)
    return model[0](x), second


def compare_branches():
    side = torch.cuda.Stream()
    compare(lambda: layers(2), lambda model, x, _: {None: sum(two_branches(side, model, x)).square().mean()})


def case_a_branch_on_a_side_stream():
    compare_branches()


def case_a_branch_on_a_side_stream_with_early_buckets():
    bucket_groups.PLAIN_BYTES = 4 * WIDTH * WIDTH
    compare_branches()


def case_a_branch_on_a_side_stream_whose_gradients_are_moved_out_of_graphs():
    _own_memory.has_graph_trees = lambda: True
    compare_branches()


def case_a_branch_on_a_side_stream_with_a_named_loss():
    side = torch.cuda.Stream()

    def losses_of(model, x, index):
        first, second = two_branches(side, model, x)
        return {"second": second.square().mean(), "first": first.square().mean()}

    compare(lambda: layers(2), losses_of, lambda model: {"first": model[0], "second": model[1]})


if __name__ == "__main__":
    machine = install("h100:1", order_seed=1)
    run_cases(globals())
