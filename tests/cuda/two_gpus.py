"""Checks of what fthsdp assumes of CUDA and NCCL, for the stand-in and for real GPUs alike.

Each runs in two forks, with one GPU each, and rank 0 prints its result.
"""

import ctypes
import faulthandler
import json
import os
import signal
import sys
import threading
import time
import traceback
from itertools import pairwise

import torch
import torch.distributed as dist

from fthsdp import Trainer
from ftruntime.ftar.library._blocking_calls import Abandoned
from ftruntime.ftar.library.collective import Collective, Nccl
from ftruntime.health.gpu_health import is_driver_blocked
from ftruntime.protocol.ids import MemberId
from ftruntime.train.model.accelerator import OnDevice

LAUNCHES = 20_000


def init_group(rank, store):
    dist.init_process_group("cpu:gloo,cuda:nccl", store=store, rank=rank, world_size=2)


def full_queue(rank, store):
    """Fill the queue behind an all-reduce that rank 1 never joins, begin a copy, and abort."""
    init_group(rank, store)
    place = OnDevice(torch.device("cuda", rank))
    value = torch.zeros(8, device="cuda").sin_()
    state, copy = place.take(8), place.pool.take(8)
    dist.all_reduce(value)
    place.queue.note_change()
    updated = place.mark()
    place.save(state, copy, updated)
    if rank == 1:
        store.wait(["abort"])
        return place.queue.abort_collectives()
    flags = [place.queue.has_finished_change()]
    dist.all_reduce(value)
    place.queue.note_change()
    launched = []
    launcher = threading.Thread(target=launched.extend, args=((value.sin_() for _ in range(LAUNCHES)),))
    launcher.start()
    length = 0
    while time.sleep(1) or not length or length < len(launched):
        length = len(launched)
    blocks_others = is_driver_blocked()
    copier = threading.Thread(target=place.save, args=(state, copy, updated))
    copier.start()
    copier.join(1)  # this never returns if the copy is blocked with the GIL
    flags.append(place.queue.has_finished_change())
    store.set("abort", "")
    place.queue.abort_collectives()
    copier.join()
    launcher.join()
    torch.cuda.synchronize()
    flags.append(place.queue.has_finished_change())
    return {"length": length, "blocks_others": blocks_others, "flags": flags}


def full_queue_that_blocks_all(rank, store):
    os.environ["STAND_IN_LAUNCH_BLOCKS_ALL"] = "1"
    return full_queue(rank, store)


def slow_peer(rank, store):
    """Connect for longer than a collective may take, and then abandon the first all-reduce."""
    os.environ.update(STAND_IN_CONNECT_MS="100", TORCH_NCCL_NONBLOCKING_TIMEOUT="3600")
    value = torch.zeros(1 << 20, device="cuda")
    sums = Collective(MemberId(rank, 1), Nccl(), host="127.0.0.1")
    time.sleep(3 * rank)
    sums._group = sums._library.group(store, rank, 2, 1.0)
    if rank == 1:
        return None
    try:
        sums._sum(value, lambda: True)
    except Abandoned:
        sums.close()
        torch.cuda.synchronize()
        return "abandoned"
    return "it has not waited for its peer"


def timed_kernels(rank, store):
    """Return the device's milliseconds up to an all-reduce's end, which rank 1 reaches after its kernels."""
    init_group(rank, store)
    value = torch.zeros(8, device="cuda")
    dist.all_reduce(value)
    began, ended = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    began.record()
    dist.all_reduce(torch.zeros(1))
    for _ in range(5 * rank):
        ctypes.CDLL("libcuda.so.1").run_kernel(100)
    dist.all_reduce(value)
    ended.record()
    ended.synchronize()
    return began.elapsed_time(ended)


def early_buckets(rank, store):
    """Return the most buckets that a step has all-reduced before its backward pass reached the input."""
    init_group(rank, store)
    model = torch.nn.Sequential(*(torch.nn.Linear(2048, 2048, bias=False, device="cuda") for _ in range(6)))
    data = torch.utils.data.DataLoader(torch.ones(64, 2048))
    sizes, early, all_reduce = [], [], dist.all_reduce

    def counted(tensor, *arguments, **options):
        sizes.append(tensor.numel())
        return all_reduce(tensor, *arguments, **options)

    dist.all_reduce = counted
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, may_reset=["sizes*"])
    for step in job.steps(until=6):
        for x in step:
            sizes.clear()
            rows = x.cuda().repeat(16384, 1).requires_grad_()
            rows.register_hook(lambda _: early.append(sum(size >= 2048**2 for size in sizes)))
            step.backward(model(rows).mean())
    return max(early)


def blocking_waits(rank, store):
    """Return how often any thread blocks for the device in each of the last three steps."""
    init_group(rank, store)
    usage = (ctypes.c_long * 3).in_dll(ctypes.CDLL("libcuda.so.1"), "stand_in_usage")
    model = torch.nn.Sequential(*(torch.nn.Linear(2048, 2048, device="cuda") for _ in range(6)))
    data = torch.utils.data.DataLoader(torch.ones(64, 2048))
    untimed = {"stragglers": "ignore", "compare_every": 0}
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, max_norm=1.0, config=untimed)
    waits = []
    for step in job.steps(until=9):
        job.driver.device._threads.gradient_check(lambda: waits.append(usage[1])).result()  # after its wait
        for x in step:
            step.backward(model(x.cuda(non_blocking=True)).mean())
    return [after - before for before, after in pairwise(waits[-4:])]


def run_rank(name, rank):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", GLOO_SOCKET_IFNAME="lo")
    faulthandler.dump_traceback_later(60)
    torch.cuda.set_device(rank)
    store = dist.FileStore(name)
    result = globals()[name](rank, store)
    if rank == 0:
        print("result", json.dumps(result), flush=True)
    store.set(f"done {rank}", "")
    store.wait(["done 0", "done 1"])


os.setpgrp()
for name in sys.argv[1:]:
    for rank in range(2):
        if not os.fork():
            try:
                run_rank(name, rank)
                os._exit(0)
            except Exception:
                traceback.print_exc()
                os._exit(1)
    if os.wait()[1] or os.wait()[1]:
        os.killpg(0, signal.SIGKILL)  # the other rank would wait for ever
