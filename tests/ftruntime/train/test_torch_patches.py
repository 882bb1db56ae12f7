"""However a job ends, torch is as it was before. The manual lists what differs meanwhile."""

import contextlib
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining.schedules import _PipelineSchedule
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.train import _torch_patches as patches
from ftruntime.train.torch_internals import param_groups_of

OWNERS = [torch, torch.autograd, dist, dist.ProcessGroup, nn.parallel.DistributedDataParallel]
OWNERS += [
    _PipelineSchedule,
    patches._ADAM,
    *(owner for owner, _ in (*patches.CLIPPING, *patches.EVALUATION_STARTS)),
]


def attributes():
    return [dict(vars(owner)) for owner in OWNERS]


def changed_since(before):
    pairs = zip(before, attributes(), strict=True)
    return {name for old, new in pairs for name, value in old.items() if new[name] is not value}


def test_the_manual_lists_each_replacement_and_each_is_undone():
    before = attributes()
    with (
        torch._dynamo.config.patch(optimize_ddp="ddp_optimizer"),
        patches.graphs_cut_at(1),
        patches.before_backward(print),
        patches.before_clipping(print),
        patches.before_evaluation(print),
        patches.before_send([dist.ProcessGroup], print),
        patches.after_pipeline_loss(dist.pipelining.schedules, print),
        patches.fused_on_shards(),
    ):
        changed = changed_since(before)
    readme = Path(patches.__file__).with_name("README.md").read_text()
    listed = readme.partition("## What a job replaces in torch")[2].partition("\n## ")[0]
    assert len(changed) == 12 and not [name for name in changed if f"{name}`" not in listed]
    assert not changed_since(before)


def test_a_job_that_is_closed_late_leaves_the_next_ones_replacement():
    before, first, roots = attributes(), contextlib.ExitStack(), []
    first.enter_context(patches.before_backward(roots.append))
    with patches.before_backward(roots.append):
        first.close()
        torch.ones((), requires_grad=True).backward()
    assert len(roots) == 1 and not changed_since(before)


def test_two_jobs_whose_steps_take_turns_train_as_alone_and_leave_torch_as_it_was():
    def make(name):
        torch.manual_seed(0)
        model = nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        return model, Trainer(model, optimizer, DataLoader(torch.arange(16.0).sin().view(8, 2)), job=name)

    def train(*names):
        models, jobs = zip(*map(make, names), strict=True)
        for steps in zip(*(job.steps(3) for job in jobs), strict=True):
            for model, step in zip(models, steps, strict=True):
                for x in step:
                    step.backward(model(x).square().mean())
        return [model.weight.tolist() for model in models]

    before = attributes()
    assert train("first", "second") == 2 * train("alone")
    assert not changed_since(before)


@pytest.mark.parametrize("end", ["until", "break", "exception"])
def test_a_job_leaves_torch_and_fsdp_as_they_were(end, request):
    model = fully_shard(nn.Linear(2, 2), mesh=replica_mesh())
    request.addfinalizer(dist.destroy_process_group)
    (group,) = param_groups_of(model)
    model.set_gradient_divide_factor(4.0)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    before = attributes()
    with contextlib.suppress(ZeroDivisionError):
        for step in Trainer(model, optimizer, DataLoader(torch.ones(8, 2))).steps(2):
            for x in step:
                step.backward(model(x).sum())
            assert "backward" in changed_since(before) and group.gradient_divide_factor == 1
            if step.number and end == "break":
                break
            if step.number and end == "exception":
                raise ZeroDivisionError
    assert not changed_since(before)
    assert (group.gradient_divide_factor, group._all_reduce_hook) == (4.0, None)
    assert "post_backward" not in vars(group)
