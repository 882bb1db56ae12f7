"""Messages between the processes of one process group, over gloo.

A collective goes through the group's first process, which compares the calls of all ranks. Mismatched calls
would hang NCCL or corrupt data. Here they raise an error that names both ranks and their source lines.
"""

import contextlib
import os
import queue
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, TypeAlias

import msgspec
import torch
import torch.distributed as dist

from .machine import Unsupported

REAL_RANKS = "FTHSDP_REAL_RANKS"  # the global ranks that have a process, as "0,8"; default: all
FRAME_BYTES = 1024  # a longer message takes a second transfer
MAX_STAGES = 64  # a larger group is not taken for a pipeline
COLLECTIVE, POINT_TO_POINT = 0, 1  # tags
Parts: TypeAlias = list[bytes | None]  # the content of tensors; None for one without values


class Message(msgspec.Struct, array_like=True):
    call: str
    place: str
    parts: list[Parts]
    error: str = ""
    gpu: str = ""  # the GPU that NCCL would use


class Absent(dist.DistBackendError):
    """Raised if the global ``rank`` has ended, or has not joined a call in time."""

    rank = 0


def real_ranks(ranks: Sequence[int]) -> list[int]:
    """Return those global ``ranks`` that run as processes, and are not just represented by another rank."""
    named = {int(rank) for rank in os.environ.get(REAL_RANKS, "").split(",") if rank}
    return [rank for rank in ranks if not named or rank in named]


def _connect(*arguments: Any) -> Any:
    """Return a gloo group whose threads preempt no other. Else its poller would preempt a sender that holds
    its lock, and spin for the rest of a time slice. Threads inherit the policy of their starter."""
    gloo: Any = dist.ProcessGroupGloo
    with contextlib.ExitStack() as restore:
        with contextlib.suppress(OSError):  # a sandbox may refuse it
            usual = os.sched_getscheduler(0), os.sched_getparam(0)
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
            restore.callback(os.sched_setscheduler, 0, *usual)
        return gloo(*arguments)


def _duplicate_gpu(first: int, second: int, message: Message) -> str:
    return (
        f"Duplicate GPU detected: rank {first} and rank {second} both use {message.gpu}, in {message.call} "
        f"at {message.place}: call torch.cuda.set_device with the local rank first"
    )


class Exchange:
    """Carries one group's messages. ``ranks`` are its global ranks, and ``own`` is this rank's index in them.

    process_of:  for each member, the process that acts for it. A folded rank has no process of its own, so
                 the nearest lower rank with a process acts for it
    weights:     for each process, how many members it acts for
    """

    def __init__(
        self, store: dist.Store, ranks: Sequence[int], own: int, timeout: timedelta, folds: bool = True
    ) -> None:
        self.timeout, self.ranks, self._real = timeout, ranks, real_ranks(ranks) if folds else list(ranks)
        members = [ranks.index(rank) for rank in self._real]
        self.process_of = [max(0, bisect_right(members, member) - 1) for member in range(len(ranks))]
        self.weights = list(Counter(self.process_of).values())
        self._own = self.process_of[own]
        self._to_itself = queue.SimpleQueue[Message]()
        self._gloo = _connect(store, self._own, len(members), timeout) if len(members) > 1 else None

    def collect(
        self,
        own: Message,
        combine: Callable[[list[Parts]], list[Parts]] = list,
        timeout: timedelta | None = None,
    ) -> list[Parts]:
        """Gather a message from every process of the group, and return the result of ``combine`` on their
        data. ``own`` is this process's message. Raises DistBackendError."""
        if self._own:
            self.send(0, own, COLLECTIVE)
            answer = self.receive(0, own, COLLECTIVE, timeout)
        else:
            others = range(1, len(self._real))
            messages = [own, *(self.receive(process, own, COLLECTIVE, timeout) for process in others)]
            error = next(filter(None, (self.mismatch(own, p, messages[p]) for p in others)), "")
            error = error or self._shared_gpu(messages)
            parts = [] if error else combine([message.parts[0] for message in messages])
            answer = Message(own.call, own.place, parts, error)
            for process in others:
                self.send(process, answer, COLLECTIVE)
        if answer.error:
            raise dist.DistBackendError(answer.error)
        return answer.parts

    def _shared_gpu(self, messages: list[Message]) -> str:
        """Return NCCL's duplicate-GPU error message if two processes use one GPU, else an empty string."""
        users: dict[str, int] = {}
        for rank, message in zip(self._real, messages, strict=True):
            if message.gpu and users.setdefault(message.gpu, rank) != rank:
                return _duplicate_gpu(users[message.gpu], rank, message)
        return ""

    def close(self) -> None:
        """Close the connections. The other processes notice that in their next call."""
        self._gloo = None

    def mismatch(self, own: Message, process: int, other: Message) -> str:
        """Return an error message if two processes make different calls or share a GPU, and otherwise ""."""
        if own.gpu and own.gpu == other.gpu and process != self._own:
            return _duplicate_gpu(self._real[self._own], self._real[process], own)
        if own.call == other.call:
            return ""
        return (
            f"ranks disagree: rank {self._real[self._own]} calls {own.call} at {own.place}, and "
            f"rank {self._real[process]} calls {other.call} at {other.place}"
        )

    def peer(self, member: int, on_folded: Callable[[list[int]], object]) -> int:
        """Return the index of the process that runs ``member``. Raises Unsupported for a folded rank."""
        if (rank := self.ranks[member]) not in self._real:
            on_folded(list(self.ranks) if len(self.ranks) <= MAX_STAGES else [rank])
            raise Unsupported(f"send or recv with the folded rank {rank}", f"add --unfold {rank}")
        return self.process_of[member]

    def send(self, process: int, message: Message, tag: int) -> None:
        if process == self._own:
            self._to_itself.put(message)
            return
        content = msgspec.msgpack.encode(message)
        framed = bytearray(len(content).to_bytes(8, "little") + content).ljust(FRAME_BYTES)
        for part in (framed[:FRAME_BYTES], framed[FRAME_BYTES:]):
            self._transfer("send", part, process, message, tag, self.timeout)

    def receive(self, process: int, own: Message, tag: int, timeout: timedelta | None = None) -> Message:
        """Wait for the next message of a process. Raises DistBackendError, which names the call ``own``."""
        timeout = timeout or self.timeout
        if process == self._own:
            try:
                return self._to_itself.get(timeout=timeout.total_seconds())
            except queue.Empty:
                raise dist.DistBackendError(
                    f"{own.call} at {own.place}: the rank has sent itself nothing"
                ) from None
        first = self._transfer("recv", bytearray(FRAME_BYTES), process, own, tag, timeout)
        end = 8 + int.from_bytes(first[:8], "little")
        rest = self._transfer("recv", bytearray(max(0, end - FRAME_BYTES)), process, own, tag, timeout)
        return msgspec.msgpack.decode((first + rest)[8:end], type=Message)

    def _transfer(
        self, method: str, buffer: bytearray, process: int, own: Message, tag: int, timeout: timedelta
    ) -> bytearray:
        if buffer:
            if (gloo := self._gloo) is None:
                raise dist.DistBackendError(f"{own.call} at {own.place}: the communicator was aborted")
            # The first process times out first: it knows who is missing.
            timeout *= 2 if self._own and tag == COLLECTIVE else 1
            try:
                tensor = torch.frombuffer(buffer, dtype=torch.uint8)
                getattr(gloo, method)([tensor], process, tag).wait(timeout)
            except RuntimeError as error:
                late = f"did not join within the timeout of {timeout.total_seconds():g} s"
                what = late if "timed out" in str(error).lower() else "has ended"
                absent = Absent(f"{own.call} at {own.place}: rank {self._real[process]} {what}")
                absent.rank = self._real[process]
                raise absent from None
        return buffer
