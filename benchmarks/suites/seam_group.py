"""An all-reduce of this project as a reconfigurable process group of torch 2.14, for outside tests."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ErrorType, _create_work_from_future

from conformance.allreduce.ring import padded
from ftruntime.ftar.backends import chosen
from ftruntime.protocol.config import Ftar, JobConfig, Timeouts
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing

ROUNDS = 1000  # of one configuration at most


class SeamGroup(dist.ProcessGroup):
    """Sums float32 by the back end ``sums``. A handle is a member, its card, and a configuration number."""

    supports_reconfigure = True
    rounds_with_peers: ClassVar[int] = 0  # that have ended well in this process

    def __init__(self, sums: str, replica: int) -> None:
        super().__init__(0, 1)
        config = JobConfig(2, 1, ftar=Ftar(sums=sums, chunk_bytes=4096), timeouts=Timeouts(chunk=10.0))
        self._me, self._thread = MemberId(replica, 1), ThreadPoolExecutor(1)
        self._back_end = self._thread.submit(chosen(config, "float32", "127.0.0.1", "cpu"), self._me).result()
        self._card, self._members = self._back_end.card.hex(), (self._me,)
        self._round, self._aborted = 0, False

    def get_reconfigure_handle(self) -> str:
        return json.dumps([self._me.replica, self._card, self._round // ROUNDS])

    def reconfigure(self, options: Any) -> dist.Work:
        replicas, cards, numbers = zip(*map(json.loads, options.handles), strict=True)
        self._members = tuple(MemberId(replica, 1) for replica in replicas)
        self._round, self._aborted = (max(numbers) + 1) * ROUNDS, False
        for peer, card in zip(self._members, cards, strict=True):
            if peer != self._me:
                self._thread.submit(self._back_end.meet, peer, bytes.fromhex(card)).result()
        return _finished([])

    def allreduce(self, tensors: list[torch.Tensor], options: Any = None) -> dist.Work:
        return self._sum(tensors, contributes=True)

    def broadcast(self, tensors: list[torch.Tensor], options: Any) -> dist.Work:
        return self._sum(tensors, contributes=options.rootRank == self.rank())

    def _sum(self, tensors: list[torch.Tensor], contributes: bool) -> dist.Work:
        (tensor,) = tensors
        assert tensor.dtype == torch.float32
        grad = padded(tensor.flatten())
        total, self._round = torch.empty_like(grad), self._round + 1
        grads = [grad] if contributes else None
        request = Summing(self._round, self._members, (tensor.nbytes,), grads, [total], lambda: self._aborted)
        self._thread.submit(self._back_end.all_reduce, request).result()
        tensor.copy_(total[: tensor.nbytes].view(tensor.dtype).view_as(tensor))
        SeamGroup.rounds_with_peers += len(self._members) > 1
        return _finished(tensors)

    def abort(self) -> None:
        self._aborted = True

    def get_error(self) -> ErrorType:
        """Report no lasting error, because a failure ends only one round."""
        return ErrorType.SUCCESS

    def rank(self) -> int:
        return self._members.index(self._me)

    def size(self) -> int:
        return len(self._members)

    def _get_backend(self, device: torch.device) -> SeamGroup:
        return self

    get_backend = _get_backend


def _finished(tensors: list[torch.Tensor]) -> dist.Work:
    future: torch.futures.Future[list[torch.Tensor]] = torch.futures.Future()
    future.set_result(tensors)
    return _create_work_from_future(future)
