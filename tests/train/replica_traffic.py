"""Checks at each of two ranks what the replica all-reduces in a step, and which gradients come of it."""

from __future__ import annotations

import gc
from functools import cache
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.nn.functional import all_reduce
from torch.testing import assert_close
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from tests.train.early_stopping import Attach

WEIGHTS = torch.tensor([0.0, 1, 90, 7, 3, 40])  # of three microbatches, each at two ranks


def trained(name, model, body, steps=2, **options):
    """Return the gradients of each update. ``body`` gets the step, and the sample's place in it."""
    found = []
    hook = lambda update: found.append([param.grad.clone() for param in model.parameters()])  # noqa: E731
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    job = Trainer(model, optimizer, DataLoader(range(99)), before_update=hook, job=name, **options)
    for step in job.steps(steps):
        for sample in step:
            body(step, int(sample) % len(WEIGHTS))
    return found


def accumulating_ranks_do_not_meet_and_an_attached_loss_keeps_its_weight():
    model = nn.Linear(1, 1)

    def body(step, at):
        with patch.object(dist, "all_reduce", wraps=dist.all_reduce) as spy:
            loss = Attach.apply(at * model.weight.sum(), model.bias.sum() / 3)
            step.backward(loss, WEIGHTS[at])
        assert step.warm_up or not spy.called

    for weight, bias in trained("apart", model, body, accumulation=3):
        assert_close(weight.sum(), WEIGHTS @ torch.arange(6.0) / WEIGHTS.sum())
        assert_close(bias, torch.ones(1))


def gradients_that_cross_ranks_have_the_weight_of_their_loss():
    model = nn.Linear(1, 1, bias=False)

    def body(step, at):
        step.backward(all_reduce(at * model.weight.sum()), WEIGHTS[at])

    for (weight,) in trained("together", model, body, accumulation=3, warm_up=False):
        assert_close(weight.sum(), WEIGHTS @ torch.tensor([1.0, 1, 5, 5, 9, 9]) / WEIGHTS.sum())


def an_exchange_is_found_in_the_last_microbatch_and_in_a_new_group():
    model, group = nn.Linear(1, 1, bias=False), cache(dist.new_group)

    def body(step, at):
        loss = at * model.weight.sum()
        step.backward(all_reduce(loss, group=group()) if at >= 4 else loss, WEIGHTS[at])

    for (weight,) in trained("last", model, body, accumulation=3, warm_up=False):
        assert_close(weight.sum(), WEIGHTS @ torch.tensor([0.0, 1, 2, 3, 9, 9]) / WEIGHTS.sum())


class Swap(torch.autograd.Function):
    @staticmethod
    def forward(ctx, own):
        other, peer = torch.empty_like(own), 1 - dist.get_rank()
        both = [dist.P2POp(dist.isend, own, peer), dist.P2POp(dist.irecv, other, peer)]
        for handle in dist.batch_isend_irecv(both):
            handle.wait()
        return other

    backward = forward


def an_exchange_is_found_in_messages_that_torch_does_not_count():
    model = nn.Linear(1, 1, bias=False)

    def body(step, at):
        step.backward(Swap.apply(at * model.weight.sum()), WEIGHTS[at])

    with patch.object(dist.ProcessGroup, "_get_sequence_number_for_group", return_value=0):  # as with NCCL
        for (weight,) in trained("messages", model, body, accumulation=3, warm_up=False):
            assert_close(weight.sum(), WEIGHTS @ torch.tensor([1.0, 0, 3, 2, 5, 4]) / WEIGHTS.sum())


def each_gradient_travels_in_its_own_type():
    for name in (None, "named"):
        kinds = [torch.bfloat16, torch.float32, torch.bfloat16]
        model = nn.ParameterList(torch.ones(1000, dtype=dtype) for dtype in kinds)

        def body(step, at, model=model, name=name):
            step.backward(sum((at + i) * param.sum() for i, param in enumerate(model)), name=name)

        with patch.object(dist, "all_reduce", wraps=dist.all_reduce) as spy:
            (found,) = trained(f"types-{name}", model, body, 1, losses=name and {name: model}, warm_up=False)
        sent = [call.args[0].nbytes for call in spy.call_args_list if call.args[0].numel() >= 1000]
        assert sum(sent) == sum(param.nbytes for param in model)
        assert_close(found, [torch.full_like(param, i + 0.5) for i, param in enumerate(model)])


def a_compiled_model_is_cut_where_ddp_cuts_it():
    graphs = []
    model = nn.Sequential(*(nn.Linear(2560, 2560, bias=False) for _ in range(2)))
    compiled = torch.compile(model, backend=lambda graph, inputs: graphs.append(graph) or graph)
    trained("compiled", compiled, lambda step, at: step.backward(compiled(torch.ones(2560)).sum()), 1)
    assert len(graphs) == 2 and nn.parallel.DistributedDataParallel._get_active_ddp_module() is None


if __name__ == "__main__":
    replica_mesh()
    gc.freeze()  # each Trainer searches the heap
    accumulating_ranks_do_not_meet_and_an_attached_loss_keeps_its_weight()
    gradients_that_cross_ranks_have_the_weight_of_their_loss()
    an_exchange_is_found_in_the_last_microbatch_and_in_a_new_group()
    an_exchange_is_found_in_messages_that_torch_does_not_count()
    each_gradient_travels_in_its_own_type()
    a_compiled_model_is_cut_where_ddp_cuts_it()
