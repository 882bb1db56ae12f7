"""Counts what a step of the Trainer asks of a GPU after backward: ``python -m
tests.emulator.gpu.cost_cases``."""

import threading
from collections import Counter

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from emulator.dry_run.mock_ftar import MockPlatform
from emulator.gpu import install
from emulator.gpu.timing.recording import LAUNCH
from fthsdp import ConfigError, RandomBatches, Trainer, replica_mesh
from ftruntime.ftar import backends
from ftruntime.train._torch_patches import fused_on_shards
from ftruntime.train.model.device_checksums import checksums_of

from .cases import run_cases, sum_as_several_replicas_do


def network(layers, sharded=True):
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(layers))).cuda()
    return fully_shard(model, mesh=mesh) if sharded else model


def trainer_of(model, fused=True, **more):
    optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
    data = RandomBatches(lambda: torch.ones(1, 4), 1)
    return Trainer(model, optimizer, data=data, max_norm=1e-6, config={"compare_every": 0}, **more)


def costs_of_a_step(model, **more):
    """Return a late step's waits for the device by thread, and its launches after the backward passes."""
    waits = Counter()
    machine._host_waits = lambda *_: waits.update([threading.current_thread().name.partition("_")[0]])
    entries = machine.recorder._entries
    for step in trainer_of(model, metrics=["size"], **more).steps(until=4):
        launches = sum(action == LAUNCH for action, _, _ in entries)
        found = waits["MainThread"], waits["ft-norm"], launches  # the other threads hold nothing up
        waits.clear()
        for x in step:
            step.backward(model(x).square().mean())
            step.log(size=4.0)
        entries.clear()
    return found


def case_the_only_replica_waits_for_nothing_but_its_last_bucket():
    *waits, launches = costs_of_a_step(network(50), accumulation=2)
    assert waits == [0, 0] and 0 < launches < 50, (waits, launches)


def case_a_step_with_an_all_reduce_also_waits_for_the_norm():
    sum_as_several_replicas_do()
    for sharded in (True, False):
        *waits, launches = costs_of_a_step(network(50, sharded), accumulation=2)
        assert waits == [0, 1] and 0 < launches < 50, (waits, launches)


def case_a_step_without_fsdp_launches_for_each_bucket_too():
    *waits, launches = costs_of_a_step(network(50, sharded=False))
    assert waits == [0, 0] and 0 < launches < 50, (waits, launches)


def case_the_checksums_of_many_tensors_take_one_wait_and_equal_those_on_the_host():
    parts = [torch.randint(256, (size,), dtype=torch.uint8) for size in (4, 70_001, 9, 100, 1 << 17)]
    mixed = [part if len(part) == 9 else part.cuda() for part in parts]
    waits = []
    machine._host_waits = lambda *given: waits.append(given)
    assert checksums_of(mixed) == checksums_of(parts) and len(waits) == 1, waits


def case_a_gradient_that_any_step_changes_through_data_is_refused_before_its_commit():
    model = network(3)
    job = trainer_of(model)
    with pytest.raises(ConfigError, match=r"the gradient of 1\.bias was changed before replicas summed it"):
        for step in job.steps(until=6):
            for x in step:
                step.backward(model(x).square().mean())
            if step.number == 4:
                model[1].bias.grad.to_local().data.mul_(0.5)
    assert job.driver.rank.leader.session.client.head.end.step == 4


def case_a_fused_optimizer_gives_the_same_bits_on_shards(fused=True):
    for kind, options in ((torch.optim.AdamW, {"amsgrad": True}), (torch.optim.Adam, {"weight_decay": 0.1})):
        models = [network(2), network(2)]
        plain, ours = (kind(model.parameters(), 0.1, fused=fused, **options) for model in models)
        for _ in range(2):
            for model in models:
                model(torch.ones(1, 4, device="cuda")).square().mean().backward()
            plain.step()
            with fused_on_shards():
                ours.step()
        for one, other in zip(*(model.parameters() for model in models), strict=True):
            assert torch.equal(one.to_local(), other.to_local())
        assert all(
            isinstance(value, DTensor) for s in ours.state.values() for value in s.values() if value.ndim
        )


def case_the_default_optimizer_gives_the_same_bits_on_shards():
    case_a_fused_optimizer_gives_the_same_bits_on_shards(fused=None)


def case_no_list_of_dtensors_reaches_a_foreach_kernel():
    case_no_list_of_dtensors_reaches_a_fused_kernel(fused=None)


def case_no_list_of_dtensors_reaches_a_fused_kernel(fused=True):
    model = network(2)
    propagator = DTensor._op_dispatcher.sharding_propagator
    seen = []
    propagate = propagator.propagate_op_sharding_non_cached
    propagator.propagate_op_sharding_non_cached = lambda schema: (
        seen.append(str(schema.op)) or propagate(schema)
    )
    propagator.propagate_op_sharding = propagator.propagate_op_sharding_non_cached
    for step in trainer_of(model, fused).steps(until=2):
        for x in step:
            step.backward(model(x).square().mean())
    assert seen and not [op for op in seen if "fused" in op or "foreach" in op], seen


if __name__ == "__main__":
    machine = install("h100:1")
    backends.platform = MockPlatform(machine)
    run_cases(globals())
