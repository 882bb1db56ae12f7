"""Collectives, DDP and FSDP2 over ``nccl``, against their known results. Run it with ``fthsdp run``."""

import copy
import os
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close


def cuda(*values):
    return torch.tensor(values, device="cuda")


def collectives():
    own, all_ranks = cuda(rank + 1.0), [1.0, 2.0]
    assert functional.all_reduce(own, "avg", dist.group.WORLD).item() == 1.5
    dist.all_gather_single(whole := torch.empty(2, device="cuda"), own, async_op=True).wait()
    assert whole.tolist() == all_ranks
    dist.reduce_scatter_single(part := cuda(0.0), whole * own)
    assert part.item() == 3 * (rank + 1)
    dist.all_to_all_single(rows := whole.repeat(rank + 1), own.repeat(3), [rank + 1] * 2, [1, 2])
    assert rows.tolist() == sorted(all_ranks * (rank + 1))
    dist.scatter(part, [cuda(7.0), cuda(8.0)] if rank else None, src=1)
    dist.reduce(part, 0, dist.ReduceOp.PRODUCT)
    assert part.item() == (56, 8)[rank]
    for work in dist.batch_isend_irecv(
        [dist.P2POp(dist.irecv, part, 1 - rank), dist.P2POp(dist.isend, own, 1 - rank)]
    ):
        work.wait()
    assert part.item() == 2 - rank
    dist.all_gather_object(texts := ["", ""], "x" * 5000 * rank)
    assert texts == ["", "x" * 5000]


def asynchronous_collectives_leave_the_host_free():
    groups = [dist.new_group(), dist.new_group()]
    values = [cuda(1), cuda(2)]
    for index in (rank, 1 - rank):
        dist.all_reduce(values[index], group=groups[index], async_op=True)
    torch.cuda.synchronize()
    assert [value.item() for value in values] == [2, 4]


def the_own_part_may_be_read_during_an_all_gather_in_place():
    whole, side = cuda(0.0, 0.0) + rank, torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    work = dist.all_gather_single(whole, whole[rank : rank + 1], async_op=True)
    with torch.cuda.stream(side):
        assert whole[rank].item() == rank
    work.wait()
    assert whole.tolist() == [0, 1]


def data_parallel():
    torch.manual_seed(0)
    host, data = nn.Sequential(nn.Linear(4, 5), nn.Linear(5, 3)), torch.randn(2, 6, 4)
    ddp, fsdp = nn.parallel.DistributedDataParallel(copy.deepcopy(host).cuda()), copy.deepcopy(host)
    for module in (*fsdp, fsdp):
        fully_shard(module)
    for model, batch in ((host, data), (ddp, data[rank].cuda()), (fsdp, data[rank].cuda())):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in range(3):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    for found in (list(ddp.parameters()), [p.full_tensor() for p in fsdp.parameters()]):
        assert_close(found, list(host.parameters()), check_device=False)


def batch_norm():
    host, device, data = (
        nn.BatchNorm1d(3),
        nn.SyncBatchNorm(3).cuda(),
        torch.randn(2, 4, 3, 5).requires_grad_(),
    )
    (expected,) = torch.autograd.grad(host(data.flatten(0, 1)).sin().sum(), data)
    device(data[rank].cuda()).sin().sum().backward()
    assert_close(
        (data.grad[rank], device.state_dict()), (expected[rank], host.state_dict()), check_device=False
    )


def mistakes():
    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        dist.all_reduce(torch.ones(1))
    with pytest.raises(
        dist.DistBackendError, match=r"rank 0 calls all_reduce\(1 x .*py:\d+, and rank 1 .*2 x"
    ):
        dist.all_reduce(torch.ones(1 + rank, device="cuda"))
    group, late, on_host = dist.new_group(), dist.new_group(), dist.new_group(backend="gloo")
    if rank == 0:
        work = dist.all_reduce(cuda(1), group=late, async_op=True)
        with pytest.raises(dist.DistBackendError, match=r"did not join within 0\.01 s"):
            work.wait(timedelta(seconds=0.01))
        with pytest.raises(RuntimeError, match="Rank 1 failed to pass monitoredBarrier"):
            dist.monitored_barrier(on_host, timedelta(seconds=0.01))
        group.set_timeout(timedelta(seconds=0.1))
        with pytest.raises(dist.DistBackendError, match=r"rank 1 did not join within the timeout of 0\.1 s"):
            dist.all_reduce(cuda(1), group=group)
    dist.barrier(device_ids=[rank])
    if rank == 1:
        dist.all_reduce(cuda(1), group=late)


if __name__ == "__main__":
    rank = int(os.environ["LOCAL_RANK"])
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", device_id=rank)
    assert dist.get_backend() == "nccl"
    collectives()
    asynchronous_collectives_leave_the_host_free()
    the_own_part_may_be_read_during_an_all_gather_in_place()
    data_parallel()
    batch_norm()
    mistakes()
    dist.destroy_process_group()
