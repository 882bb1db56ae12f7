"""The reduced gradients take the memory of the activations: ``python -m tests.emulator.gpu.sum_cases``."""

import gc
import os
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from emulator.dry_run.mock_ftar import MockPlatform
from emulator.gpu import install
from fthsdp import Trainer, replica_mesh
from ftruntime.driver.device import gradients
from ftruntime.driver.device.external_round import ExternalRound
from ftruntime.driver.device.sum_blocks import SumBlocks
from ftruntime.driver.handlers import rounds
from ftruntime.ftar import backends
from ftruntime.ftar.library.collective import Collective, Gloo
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing
from ftruntime.train.loop._devices import GpuAllocator
from ftruntime.train.model.accelerator import OnDevice
from ftruntime.wire import Loop

from .activations import Layer
from .cases import run_cases, sum_as_several_replicas_do

GPU = torch.device("cuda:0")
WIDTH, SIZE = 2048, 4096
ME = MemberId(0, 1)


def build(factors, is_sharded=True):
    model = torch.nn.Sequential(*(Layer(WIDTH, factor) for factor in factors))
    for module in (*model, model) if is_sharded else ():
        fully_shard(module, mesh=replica_mesh())
    return model, torch.optim.AdamW(model.parameters(), fused=True)


def loss_of(model):
    return model(torch.ones(1, WIDTH, device=GPU)).mean()


def take_peaks(layers):
    """Return the allocated and the reserved bytes a parameter, and begin to measure anew."""
    peaks = torch.cuda.max_memory_allocated(), torch.cuda.max_memory_reserved()
    torch.cuda.reset_peak_memory_stats()
    return [peak / (layers * WIDTH * WIDTH) for peak in peaks]


def plain_peaks(factors, is_sharded, accumulation):
    model, optimizer = build(factors, is_sharded)
    for _ in range(2):
        for _ in range(accumulation):
            loss_of(model).backward()
        optimizer.step()
        optimizer.zero_grad()
    del model, optimizer
    until_s = time.monotonic() + 60
    while torch.cuda.memory_allocated():  # on a busy host, the first collection can miss the model
        assert time.monotonic() < until_s
        gc.collect()
        time.sleep(0.01)
    torch.cuda.empty_cache()
    return take_peaks(len(factors))


def job_peaks(factors, is_sharded=True, accumulation=1):
    """Return the peaks of a job's warm-up and of its steps."""
    model, optimizer = build(factors, is_sharded)
    job = Trainer(
        model, optimizer, DataLoader(range(64)), accumulation=accumulation, config={"compare_every": 0}
    )
    torch.cuda.empty_cache()
    take_peaks(len(factors))
    for step in job.steps(3):
        for _ in step:
            step.backward(loss_of(model))
        if step.warm_up:
            warm_up = take_peaks(len(factors))
    assert not machine.races
    return warm_up, take_peaks(len(factors))


def compare_with_plain(sums, is_sharded):
    os.environ["FTHSDP_SUMS"] = sums
    factors = [3] * 12
    plain = plain_peaks(factors, is_sharded, accumulation=2)
    allocated, reserved = map(max, *job_peaks(factors, is_sharded, accumulation=2))
    print(f"plain {plain}, fthsdp {allocated, reserved}")
    assert allocated - plain[0] <= 0.5
    assert reserved - plain[1] <= 2  # any other stream than the loop's would reserve 4 more


def case_fsdp_with_ftar_takes_the_memory_of_plain_fsdp():
    compare_with_plain("ftar", is_sharded=True)


def case_fsdp_with_nccl_takes_the_memory_of_plain_fsdp():
    compare_with_plain("nccl", is_sharded=True)


def case_a_norm_thread_that_loses_its_core_keeps_no_sums_into_the_next_step():
    call, may_run, are_free = Loop.call, threading.Semaphore(0), []

    def call_and_lag(loop, act):
        call(loop, act)
        if are_free and threading.current_thread().name.startswith("ft-norm"):
            may_run.acquire(timeout=60)

    Loop.call = call_and_lag
    os.environ["FTHSDP_SUMS"] = "nccl"
    model, optimizer = build([3] * 2)
    job = Trainer(model, optimizer, DataLoader(range(64)), config={"compare_every": 0})
    for step in job.steps(3):
        if are_free:
            assert are_free[-1].wait(10)
            may_run.release(1 if len(are_free) < 2 else 2)  # the last step has no successor
        are_free += [] if step.warm_up else [job._work.grads.sums.is_free]
        for _ in step:
            step.backward(loss_of(model))
    assert len(are_free) == 3


def case_a_thread_that_still_refers_to_a_finished_work_keeps_no_gradients():
    finished, held = gradients.Gradients._bucket_finished, []

    def finish_and_hold(self, callbacks, buckets, work, *rest):
        held.append(work)  # as the thread that times it does, if it gets no core
        finished(self, callbacks, buckets, work, *rest)

    gradients.Gradients._bucket_finished = finish_and_hold
    warm_up, steps = job_peaks([3] * 2)
    assert held and steps[0] <= warm_up[0] + 0.1, (warm_up, steps)


def case_a_model_without_fsdp_takes_the_memory_of_the_plain_loop():
    compare_with_plain("ftar", is_sharded=False)


def case_the_sums_belong_to_the_stream_on_which_the_script_runs_its_loop():
    model, optimizer = build([3] * 2)
    job = Trainer(model, optimizer, DataLoader(range(64)))
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        for step in job.steps(2):
            for _ in step:
                step.backward(loss := loss_of(model))
            assert stream_of(job._work.grads.sums.padded(1)) == stream_of(loss)
    assert not machine.races


def stream_of(tensor):
    return machine.access(tensor).block.stream


def case_the_warm_up_reaches_a_peak_in_the_middle_of_the_backward_pass():
    warm_up, steps = job_peaks([36] + [0] * 11)  # the first layer's activations outlast most gradients
    assert steps[0] <= warm_up[0] + 0.1 and steps[0] > 12 + 12 + 7, (warm_up, steps)


def case_buckets_start_early_only_if_their_sums_fit_too():
    factors = [36] + [0] * 11
    plain_bytes = plain_peaks(factors, False, accumulation=1)[0] * len(factors) * WIDTH * WIDTH
    capacity_bytes = int(plain_bytes * 1.25)  # with room for all buckets, but not for their sums too
    GpuAllocator.capacity_bytes = lambda allocator: capacity_bytes
    _, steps = job_peaks(factors, is_sharded=False)
    assert 1.1 * plain_bytes < steps[0] * len(factors) * WIDTH * WIDTH <= capacity_bytes, steps


def case_a_pass_that_frees_its_buckets_does_not_wait_for_a_round_of_zeros():
    gradients.RELEASE_S = 3600
    model, optimizer = build([3] * 4, is_sharded=False)
    job, lent = Trainer(model, optimizer, DataLoader(range(64))), []
    for step in job.steps(3):
        for _ in step:
            step.backward(loss_of(model))
        if step.number == 2:
            lent.append(job.driver.device.gradients.sums_for_zeros())
            assert lent == [job._work.grads.sums]
            job._body.gradients.make_room(0)  # as an evaluation does
            assert lent != [job._work.grads.sums]
    assert lent and not machine.races


class PlugIn(Collective):
    rounds = 0

    def __init__(self, me, options):
        super().__init__(me, Gloo(), host=options.host)

    def all_reduce(self, wanted):
        assert list(map(len, wanted.sums[:-1])) == list(wanted.sizes[:-1])
        PlugIn.rounds += 1
        super().all_reduce(wanted)


def case_a_plug_in_gets_all_its_buffers_when_the_round_begins():
    os.environ["FTHSDP_SUMS"] = "__main__:PlugIn"
    warm_up, steps = job_peaks([3] * 4)
    assert PlugIn.rounds == 3 and steps[0] <= warm_up[0] + 0.1, (warm_up, steps)


# -- streams ---------------------------------------------------------------------------------------


def free_activations():
    """Leave a free block, to which the loop's stream has yet to write."""
    return torch.ones(SIZE, dtype=torch.uint8, device=GPU).data_ptr()


def write_after(event, block, gradient=None):
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda.current_stream().wait_event(event)
        block.zero_() if gradient is None else block.copy_(gradient)


def case_a_bucket_of_a_side_stream_waits_for_the_last_use_of_its_sums_memory():
    place = OnDevice(GPU)
    sums, address = SumBlocks(place, [SIZE]), free_activations()
    with torch.cuda.stream(side := torch.cuda.Stream()):
        event = sums.reserve(0, place.mark())
        assert torch.cuda.current_stream() == side
    write_after(event, sums.padded(0))
    assert sums.padded(0).data_ptr() == address and not machine.races


def case_a_bucket_that_another_stream_reports_waits_for_its_gradient():
    place = OnDevice(GPU)
    sums = SumBlocks(place, [SIZE])
    with torch.cuda.stream(torch.cuda.Stream()):
        gradient, filled = torch.ones(SIZE, dtype=torch.uint8, device=GPU), place.mark()
    write_after(sums.reserve(0, filled), sums.padded(0), gradient)
    assert not machine.races


def round_of(place, sums, reader=None):
    opened = ExternalRound(
        place, geometry((SIZE,), 1, SIZE, 1), (), scales=None, held_in=None, reader=reader, blocks=sums
    )
    return opened, Summing(1, (ME,), (SIZE,), None, ())


def case_a_round_of_zeros_waits_for_the_last_use_of_its_sums_memory():
    place, thread = OnDevice(GPU), ThreadPoolExecutor(1)
    make = partial(Collective, ME, Gloo(), host="127.0.0.1", device="cuda:0")
    back_end = thread.submit(place.summing, make).result()
    (opened, wanted), address = round_of(place, SumBlocks(place, [SIZE])), free_activations()
    thread.submit(lambda: back_end.all_reduce(opened.allocate(wanted, None))).result()
    assert opened.sums[0].data_ptr() == address and not machine.races


def case_a_retry_waits_for_the_norm_of_the_failed_round():
    place, norm = OnDevice(GPU), Future()
    opened, wanted = round_of(place, SumBlocks(place, [SIZE]), reader=norm)
    allocated = ThreadPoolExecutor(1).submit(opened.allocate, wanted, None)
    with pytest.raises(TimeoutError):
        allocated.result(0.3)
    norm.set_result(None)
    assert len(allocated.result().sums[0]) == SIZE


if __name__ == "__main__":
    machine = install("h100:1", compute_bytes=1 << 16, order_seed=1)
    backends.platform = MockPlatform(machine)
    sum_as_several_replicas_do()
    rounds._has_all_reduce = lambda config: True
    run_cases(globals())
