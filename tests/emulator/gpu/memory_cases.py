"""Compares the planned memory with what a Trainer allocates: ``python -m
tests.emulator.gpu.memory_cases``."""

import gc
from functools import partial
from itertools import pairwise
from unittest.mock import patch

import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from emulator.dry_run.mock_ftar import MockPlatform
from emulator.forecast.sizes import gpu_bytes, sizes
from emulator.gpu import install
from fthsdp import Trainer, replica_mesh
from ftruntime.driver.handlers import rounds
from ftruntime.ftar import backends
from ftruntime.rank_memory import slot_bytes
from ftruntime.train.loop._overlap import Overlap
from ftruntime.train.model import bucket_groups
from ftruntime.train.state.optimizers import Optimizers
from tests.forecast_inputs import parse_job

from .cases import run_cases, sum_as_several_replicas_do


def compare(microbatches, reduce_dtype, replicas=2, **adamw):
    if replicas > 1:
        sum_as_several_replicas_do()
    mesh = replica_mesh()
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(32))).cuda()
    for module in (*model, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype))
    parameters = sum(parameter.numel() for parameter in model.parameters())
    optimizer = torch.optim.AdamW(model.parameters(), **adamw)
    data = torch.utils.data.DataLoader(torch.ones(64, 512))
    trainer = Trainer(model, optimizer, data=data, accumulation=microbatches, config={"compare_every": 0})
    for step in trainer.steps(until=3):
        for x in step:
            step.backward(model(x).float().square().mean())
        if step.warm_up:
            warm_up_bytes = torch.cuda.max_memory_allocated()
    job = parse_job(
        f"{{cluster: {{gpus: {replicas}, gpus_per_host: 1}}, layout: {{replicas: {replicas}}},"
        f" runtime: {{microbatches: {microbatches}}},"
        f" model: {{parameters: {parameters}, activations_gib: 0}}}}"
    )
    peak_bytes = torch.cuda.max_memory_allocated()
    print(f"{peak_bytes / parameters:.2f} bytes a parameter")
    assert peak_bytes / parameters <= (21 if replicas > 1 else 17)
    # torch 2.16 spares a buffer in the backward pass of one rank, so the update may now be the peak.
    spared_bytes = 512 * 512 * reduce_dtype.itemsize if torch.__version__ >= "2.16" else 0
    assert peak_bytes / (warm_up_bytes + spared_bytes) < 1.005, (peak_bytes, warm_up_bytes)
    ratio = peak_bytes / gpu_bytes(job)
    if replicas > 1:
        slots = slot_bytes(trainer.config.ftar.slots, trainer.config.ftar.chunk_bytes)
        ratio = (peak_bytes - slots) / (gpu_bytes(job) - sizes(job).slots)
    assert 1 <= ratio < 1.04, ratio  # The layers that FSDP gathers count as activations.
    assert abs(sum(trainer.config.ftar.buckets) / sizes(job).gradients - 1) < 0.001


def case_the_planner_knows_the_memory_of_a_step():
    compare(microbatches=1, reduce_dtype=torch.float32)


def case_the_planner_knows_the_memory_of_a_step_that_accumulates():
    compare(microbatches=2, reduce_dtype=torch.bfloat16, fused=True)


def case_one_replica_takes_at_most_17_bytes_a_parameter():
    compare(microbatches=1, reduce_dtype=torch.float32, replicas=1)


def case_one_replica_that_accumulates_takes_at_most_17_bytes_a_parameter():
    compare(microbatches=2, reduce_dtype=torch.bfloat16, replicas=1, fused=True)


def peak_without_fsdp(widths, rows, accumulation):
    """Return the peak of a job's memory, and how many buckets its last backward pass has sent early."""
    gc.collect()
    before = torch.cuda.memory_allocated()
    model = torch.nn.Sequential(*(torch.nn.Linear(*pair) for pair in pairwise(widths))).cuda()
    optimizer, data = torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(range(64))
    trainer = Trainer(model, optimizer, data, accumulation=accumulation, config={"compare_every": 0})
    torch.cuda.reset_peak_memory_stats()
    sent = []
    with model[0].bias.register_hook(
        lambda grad: sent.append(len(trainer._body.gradients.step.buckets.sent))
    ):
        for step in trainer.steps(until=2):
            for _ in step:
                step.backward(model(torch.ones(rows, widths[0], device="cuda")).mean())
    return torch.cuda.max_memory_allocated() - before, sent[-1]


def case_buckets_that_leave_during_backward_take_at_most_their_own_memory_and_that_of_their_sums():
    sum_as_several_replicas_do()
    rounds._has_all_reduce = lambda config: True
    bucket_groups.PLAIN_BYTES = 1 << 18
    large_head = [256] * 12 + [1024, 1024, 8]
    for shape in [([512] * 9, 64, 1), ([512] * 9, 2048, 2), (large_head, 512, 1)]:
        peak_bytes, sent = peak_without_fsdp(*shape)
        with patch.object(Overlap, "suits", return_value=False):
            usual_bytes, _ = peak_without_fsdp(*shape)
        gradient_bytes = sum(4 * (inputs + 1) * outputs for inputs, outputs in pairwise(shape[0]))
        assert sent and peak_bytes <= usual_bytes + 2 * gradient_bytes


def case_one_replica_with_bfloat16_weights_takes_the_memory_of_the_plain_loop():
    bucket_groups.PLAIN_BYTES = 1 << 18
    mesh = replica_mesh()

    def peak(is_sharded, is_plain):
        gc.collect()
        before = torch.cuda.memory_allocated()
        model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(32)))
        model.to("cuda", torch.bfloat16)
        for module in (*model, model) if is_sharded else ():
            fully_shard(module, mesh=mesh)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        x = torch.ones(1, 512, dtype=torch.bfloat16, device="cuda")
        torch.cuda.reset_peak_memory_stats()
        for _ in range(2 * is_plain):
            model(x).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        for step in (
            () if is_plain else Trainer(model, optimizer, torch.utils.data.DataLoader(range(9))).steps(2)
        ):
            for _ in step:
                step.backward(model(x).mean())
        return torch.cuda.max_memory_allocated() - before

    for is_sharded in (False, True):
        plain_bytes, own_bytes = peak(is_sharded, True), peak(is_sharded, False)
        assert own_bytes <= 1.02 * plain_bytes, (is_sharded, own_bytes / plain_bytes)


def with_gradients(make, width):
    """Return an optimizer of 16 square matrices, which has taken a step."""
    torch.manual_seed(0)
    params = [torch.nn.Parameter(torch.rand(width, width, device="cuda")) for _ in range(16)]
    for param in params:
        param.grad = torch.rand_like(param)
    optimizer = make(params)
    optimizer.step()
    return optimizer, params


def calls_and_growth(optimizer, activation_mib, free_mib=1 << 14):
    """Return the calls of ``step`` in an update, and the MiB by which it raises the peak."""
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    torch.empty(activation_mib << 18, device="cuda")
    torch.cuda.empty_cache()
    peak_bytes, kind = torch.cuda.max_memory_allocated(), type(optimizer)
    allowed_bytes = torch.cuda.memory_reserved() + (free_mib << 20)
    torch.cuda.set_per_process_memory_fraction(allowed_bytes / torch.cuda.mem_get_info()[1])
    with patch.object(kind, "step", autospec=True, side_effect=kind.step) as step:
        Optimizers(optimizer).step()
    torch.cuda.set_per_process_memory_fraction(1.0)
    return step.call_count, (torch.cuda.max_memory_allocated() - peak_bytes) >> 20


def case_the_default_adamw_is_split_only_as_far_as_the_memory_needs():
    optimizer, _ = with_gradients(torch.optim.AdamW, 2048)  # 16 MiB each
    assert calls_and_growth(optimizer, activation_mib=256) == (1, 0)
    assert calls_and_growth(optimizer, activation_mib=70) == (4, 0)
    assert calls_and_growth(optimizer, activation_mib=0) == (16, 16)
    assert calls_and_growth(optimizer, activation_mib=256, free_mib=17) == (16, 0)
    optimizer.state.clear()
    assert calls_and_growth(optimizer, activation_mib=512) == (16, 16)


def case_a_whole_step_is_planned_anew_only_if_the_memory_has_changed():
    optimizer, _ = with_gradients(torch.optim.AdamW, 2048)
    optimizers, held = Optimizers(optimizer), []

    def calls_and_plans():
        with (
            patch.object(type(optimizer), "step", autospec=True, side_effect=type(optimizer).step) as step,
            patch.object(torch.cuda, "mem_get_info", side_effect=torch.cuda.mem_get_info) as plan,
        ):
            optimizers.step()
        return step.call_count, plan.call_count

    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    torch.empty(256 << 18, device="cuda")
    assert [calls_and_plans(), calls_and_plans()] == [(1, 1), (1, 0)]
    held.append(torch.empty(128 << 18, device="cuda"))
    assert calls_and_plans() == (2, 1)
    with patch.object(torch.cuda, "memory_stats_as_nested_dict", side_effect=RuntimeError):  # as under RMM
        assert calls_and_plans() == (16, 0)


def case_no_optimizer_raises_the_peak_by_joining_its_parts():
    for name in "Adam AdamW NAdam RAdam Adamax Adadelta Adagrad RMSprop ASGD".split():
        make = partial(getattr(torch.optim, name), weight_decay=0.1, maximize=True)
        calls, growth_mib = calls_and_growth(with_gradients(make, 2048)[0], activation_mib=512)
        assert calls < 16 and not growth_mib, (name, calls, growth_mib)


def case_a_split_step_and_a_whole_one_give_the_bits_of_plain_torch():
    plain, expected = with_gradients(torch.optim.AdamW, 4)
    plain.step()
    for free_mib, calls in ((0, 16), (64, 1)):
        optimizer, params = with_gradients(torch.optim.AdamW, 4)
        assert calls_and_growth(optimizer, 0, free_mib)[0] == calls
        assert all(map(torch.equal, params, expected))
    params[0].grad = params[0].grad.T  # torch's kernels for its neighbours must not depend on free memory
    assert calls_and_growth(optimizer, 0)[0] == 16


if __name__ == "__main__":
    backends.platform = MockPlatform(install("h100:1", compute_bytes=1 << 16))
    run_cases(globals())
