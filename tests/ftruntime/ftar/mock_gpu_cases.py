"""FTAR's device path on mock GPUs, whose streams run late and report races.

    python -m tests.ftruntime.ftar.mock_gpu_cases [WORD]

A thread does the kernel's work; streams, events, the allocator and everything around the launch are the same
as on a GPU.
"""

import copy
import itertools
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from emulator.dry_run.mock_ftar import MockPlatform, MockStream
from emulator.gpu import install
from emulator.gpu.machine import host_view
from emulator.gpu.streams import Streams
from fthsdp import Trainer, replica_mesh
from ftruntime.driver.device.gradient_blocks import weighted
from ftruntime.ftar import backends
from ftruntime.ftar.communicator import Communicator
from ftruntime.ftar.device import kernel_launcher as launcher
from ftruntime.ftar.device.engine import Engine
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing
from ftruntime.train.model import fsdp
from ftruntime.train.model.accelerator import OnDevice
from tests.emulator.gpu.cases import run_cases, sum_as_several_replicas_do
from tests.ftruntime.ftar.members import loop_in_memory
from tests.ftruntime.ftar.memory_wire import MemoryWire, Net
from tests.ftruntime.train import scripts

GPU = torch.device("cuda:0")


def member(me, net):
    engine = Engine(MockStream(machine, GPU), 4, 1024, device=GPU, blocks=1)
    wire = MemoryWire(net, me, host_view(engine.sent), host_view(engine.received))
    return Communicator(engine, wire, me, loop=loop_in_memory(me))


def sum_late_gradients(seed):
    """Two members; a side stream computes the gradients, of which the second is not aligned."""
    machine.streams, net, sizes = Streams(seed), Net(), (4000, 400)
    ids, place, side = (MemberId(0, 1), MemberId(1, 1)), OnDevice(GPU), torch.cuda.Stream()
    threads = [ThreadPoolExecutor(1) for _ in ids]
    made = [
        t.submit(place.summing, partial(member, me, net)).result() for t, me in zip(threads, ids, strict=True)
    ]
    for one, other in itertools.permutations(made):
        one.meet(other.me, other.card)
    rounds = []
    for value, one in enumerate(made, start=1):
        sums = [total.zero_() for total in one.sum_buffers(sizes)]
        with torch.cuda.stream(side):
            grads = [torch.full((n,), float(value), device=GPU).view(torch.uint8) for n in (1000, 101)]
        events, begins = [side.record_event()] * 2, place.mark()
        rounds.append(Summing(1, ids, sizes, [grads[0], grads[1][4:]], sums, events=events, begins=begins))
    for future in [t.submit(one.all_reduce, r) for t, one, r in zip(threads, made, rounds, strict=True)]:
        future.result()
    return {x for wanted in rounds for total in wanted.sums for x in total.view(torch.float32).tolist()}


def case_a_ring_waits_for_gradients_and_for_the_memory_of_sums():
    assert sum_late_gradients(seed=1) == {3.0} and not machine.races


def case_a_round_that_is_aborted_before_a_launch_has_finished_weighting_its_gradients():
    machine.streams = Streams(1)
    engine = Engine(MockStream(machine, GPU), 4, 1024, device=GPU, blocks=1)
    grads, sums = (
        [torch.ones(64, device=GPU).view(torch.uint8)],
        [torch.zeros(256, dtype=torch.uint8, device=GPU)],
    )
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        engine.begin(geometry((256,), 2, 1024, 4), 0, weighted(grads, {0: 2.0}, sums), sums)
        engine.ready(0)
    engine.abort()
    while not engine.ended:
        pass
    engine.finish()
    grads.clear()
    torch.zeros(64, device=GPU)  # gets the gradient's memory
    assert not machine.races


def case_without_that_wait_the_race_is_reported():
    launcher.is_there, machine.on_finding = lambda wanted, bucket: True, lambda line: None
    sum_late_gradients(seed=1)
    assert machine.races


def case_threads_copy_to_the_host_at_the_same_time():
    machine.streams, place = Streams(2), OnDevice(GPU)
    block = torch.full((4096,), 7, dtype=torch.uint8, device=GPU)
    changed = place.mark()

    def copied(turn):
        before, into = torch.cuda.current_stream(), place.pool.take(4096)
        place.save(block, into, changed)
        return (
            np.all(into == place.fetch(block, changed))
            and into[0] == 7
            and torch.cuda.current_stream() == before
        )

    assert all(ThreadPoolExecutor(3).map(copied, range(30))) and not machine.races


def train_like_the_cpu(offload, weight):
    machine.streams = Streams(3)
    mesh, plain = replica_mesh(), scripts.network()
    model = copy.deepcopy(plain).cuda()
    fully_shard(model[0], mesh=mesh), fully_shard(model, mesh=mesh)
    reference, optimizer = (torch.optim.SGD(m.parameters(), 0.1, momentum=0.9) for m in (plain, model))
    job = Trainer(
        model, optimizer, data=scripts.loader(), accumulation=2, offload=offload, may_reset=["plain"]
    )
    for step in job.steps(4):
        for x, y in step:
            step.backward(scripts.loss_of(model, x.cuda(), y.cuda()), weight=weight)
            if not step.warm_up:
                (scripts.loss_of(plain, x.cpu(), y.cpu()) / 2).backward()
        if not step.warm_up:
            buckets = {bucket.data_ptr() for bucket in job.driver.device.gradients.blocks.tensors()}
            assert model[0].weight.grad.to_local().data_ptr() in buckets
            torch.testing.assert_close(model[0].weight.grad.to_local().cpu(), plain[0].weight.grad)
            reference.step(), reference.zero_grad()
    for trained, expected in zip(model.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(trained.to_local().cpu(), expected)
    assert not machine.races


def case_fsdp_gradients_accumulate_in_their_buckets_and_train_like_the_cpu():
    train_like_the_cpu(offload=False, weight=torch.tensor(3.0, device=GPU))


def case_an_offloaded_optimizer_trains_like_the_cpu():
    train_like_the_cpu(offload=True, weight=7)


def case_gradients_that_are_zeroed_between_microbatches_are_refused():
    model = fully_shard(scripts.network().cuda(), mesh=replica_mesh())
    optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
    with pytest.raises(ConfigError, match=r"remove zero_grad\(\) from the loop"):
        for step in Trainer(model, optimizer, data=scripts.loader(), accumulation=2).steps(2):
            for x, y in step:
                optimizer.zero_grad(set_to_none=False)
                step.backward(scripts.loss_of(model, x.cuda(), y.cuda()))


def train_in_bfloat16(seed):
    """FSDP frees a bfloat16 buffer right after the hook, and the next layer's has the same size."""
    machine.streams = Streams(seed)
    mesh, model = replica_mesh(), torch.nn.Sequential(*(torch.nn.Linear(16, 16) for _ in range(4))).cuda()
    for module in (*model, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    for step in Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data=scripts.loader()).steps(2):
        for _ in step:
            step.backward(model(torch.ones(2, 16, device=GPU)).float().square().mean())


def case_fsdp_reuses_its_buffer_only_after_the_hook_has_read_it():
    train_in_bfloat16(seed=4)
    assert not machine.races


def case_without_the_hooks_wait_the_race_is_reported():
    fsdp.torch = SimpleNamespace(**vars(torch))
    fsdp.torch.accelerator = SimpleNamespace(current_stream=torch.cuda.Stream)  # one without any work
    machine.on_finding = lambda line: None
    train_in_bfloat16(seed=4)
    assert machine.races


if __name__ == "__main__":
    machine = install("h100:1")
    backends.platform = MockPlatform(machine)
    sum_as_several_replicas_do()
    run_cases(globals())
