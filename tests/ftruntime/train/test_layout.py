"""What a rank makes of its replica's mesh, and which meshes are refused. The other ranks are fake."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_module
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.testing._internal.distributed.fake_pg import FakeStore

from ftruntime.protocol.errors import ConfigError
from ftruntime.train import replica_mesh
from ftruntime.train.model import replica_collectives
from ftruntime.train.model.bucket_groups import groups_of, one_module
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.layout_checks import check_model, check_schedules
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.update import UpdateHooks
from tests.ftruntime.train.layout_model import Model, parallelize

from .test_trainee import norm_of, plan, sums_of


@pytest.fixture
def join(monkeypatch):
    monkeypatch.setattr(
        replica_collectives, "FEW_RANKS", 1000
    )  # the fake group can gather, but not broadcast
    yield lambda rank, ranks: dist.init_process_group("fake", rank=rank, world_size=ranks, store=FakeStore())
    dist.destroy_process_group()
    _clear_sharding_prop_cache()  # it holds meshes with the coordinates of this rank


def checked(model, mesh=None):
    layout = ReplicaLayout(model, mesh, dist.get_rank(), dist.get_world_size())
    check_model(model, groups_of(model), layout)
    return layout


def linear():
    return nn.Linear(4, 4)


def split(mesh):
    return parallelize_module(linear(), mesh, ColwiseParallel())


@pytest.mark.parametrize(
    ("rank", "share", "seed", "counts"),
    [(0b01010, 3, 5, True), (0b01011, 3, 5, False), (0b01100, 2, 6, False), (0b10010, 1, 9, False)],
)
def test_five_dimensions_are_found_from_the_parameters(join, rank, share, seed, counts):
    join(rank, 32)
    model = parallelize(Model(), replica_mesh(pp=2, fsdp=-1, cp=2, ep=2, tp=2))
    layout, block = checked(model), model.blocks["0"]
    assert (layout.batch_index, layout.batch_ranks) == (share, 4)
    assert (layout.seed_offset, layout.counts_samples) == (seed, counts)
    assert [layout.copies(p) for p in (block.up.weight, block.down.bias, block.norm.bias)] == [1, 2, 2]
    assert len(groups_of(model)) == 6, "root, norm with output, and two for each block"


def test_plain_fsdp_may_name_its_dimensions_freely(join):
    join(3, 4)
    model = fully_shard(linear(), mesh=replica_mesh(across=2, within=2))
    layout = checked(model)
    assert (layout.batch_index, layout.batch_ranks, layout.copies(model.weight)) == (3, 4, 2)


WRONG = {
    "dp=3 x tp=2 does not fit the 4 ranks": lambda: replica_mesh(dp=3, tp=2),
    "dp=-1 x tp=-1 does not fit": lambda: replica_mesh(dp=-1, tp=-1),
    "along 'pp' cannot take": lambda: checked(linear(), replica_mesh(pp=4)).check_short_batches(True),
    "mesh is a dict": lambda: checked(linear(), {"dp": 4}),
    "mesh dp=2 is not all 4 ranks": lambda: checked(linear(), replica_mesh(dp=2, cp=2)["dp"]),
    "'context' has no known role": lambda: checked(linear(), replica_mesh(dp=2, context=2)),
    "dimension 0 has no known role": lambda: checked(linear(), init_device_mesh("cpu", (2, 2))),
    "along dimension 'model', whose ranks have different": lambda: checked(split(replica_mesh(model=4))),
    "Replicate.. along dimension 'dp'": lambda: checked(distribute_module(linear(), replica_mesh(dp=4))),
    "'tp' that the replica's mesh lacks": lambda: checked(split(replica_mesh(tp=4)), replica_mesh(dp=4)),
    "by FSDP over 'tp'": lambda: checked(fully_shard(linear(), mesh=replica_mesh(dp=2, tp=2))),
    "over dimension 'pp'": lambda: checked(fully_shard(linear(), mesh=replica_mesh(pp=2, dp=2))),
    "summed over dimension 'cp'": lambda: checked(fully_shard(linear(), mesh=replica_mesh(dp=2, cp=2)["dp"])),
    "only part of a dimension": lambda: checked(fully_shard(linear(), mesh=replica_mesh(a=2, b=2)["b"])),
    "DTensor along dimension 'ep'": lambda: checked(linear(), replica_mesh(dp=2, ep=2)),
    "'pp' have a parameter weight": lambda: checked(one_module([linear(), linear()]), replica_mesh(pp=4)),
}


@pytest.mark.parametrize("message", WRONG)
def test_a_wrong_mesh_is_refused_in_one_line(join, message):
    join(0, 4)
    with pytest.raises(ConfigError, match=message) as refusal:
        WRONG[message]()
    assert "\n" not in str(refusal.value)


def test_a_schedule_must_be_in_the_mesh_and_leave_gradients_unscaled(join):
    join(0, 2)
    model, mesh = linear(), replica_mesh(pp=2)
    schedule = ScheduleGPipe(PipelineStage(model, 0, 2, torch.device("cpu")), 2, loss_fn=nn.MSELoss())
    with pytest.raises(ConfigError, match="2 ranks, but dimension 'pp' has 1"):
        check_schedules(model, checked(model))
    with pytest.raises(ConfigError, match="scale_grads=False"):
        check_schedules(model, checked(model, mesh))
    schedule.scale_grads = False
    for schedule._loss_fn in (nn.MSELoss(), nn.functional.cross_entropy):
        with pytest.raises(ConfigError, match="is a mean"):
            check_schedules(model, checked(model, mesh))
    schedule._loss_fn = partial(nn.functional.cross_entropy, reduction="sum")
    check_schedules(model, checked(model, mesh))


@pytest.mark.parametrize(
    ("of_param", "of_grad"),
    [(Shard(0), Replicate()), (Replicate(), Partial())],
    ids=["embedding split by rows", "norm with sequence parallelism"],
)
def test_the_optimizer_gets_gradients_that_are_placed_like_their_parameters(join, of_param, of_grad):
    join(0, 2)
    mesh, seen = replica_mesh(tp=2), []
    param = nn.Parameter(DTensor.from_local(torch.zeros(4), mesh, [of_param]))
    hooks = UpdateHooks(None, lambda update: seen.append(param.grad.placements), None)
    trainee = TorchTrainee(nn.ParameterList([param]), torch.optim.SGD([param], lr=1), None, hooks=hooks)
    param.grad, sums = DTensor.from_local(torch.ones(param.shape), mesh, [of_grad]), sums_of(trainee)
    trainee.apply(sums, plan(divisor=1), norm_of(sums))
    assert seen == [(of_param,)]
    assert param.to_local().tolist() == (-sums[0].view("float32")[:4]).tolist()
