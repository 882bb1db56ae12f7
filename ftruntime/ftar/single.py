"""The all-reduce of a job with one replica, whose gradients are their own sums (ftar/README.md)."""

from __future__ import annotations

from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing

from .waiting import as_they_come


class SingleReplica:
    """Only waits until the device has computed all gradients. It needs no buffer, kernel or network."""

    notices = True
    card = b"single"

    def meet(self, peer: MemberId, card: bytes) -> None:
        raise AssertionError("a single replica has no peers")

    def all_reduce(self, wanted: Summing) -> None:
        for _ in as_they_come(wanted):
            pass

    def close(self) -> None:
        """Do nothing, since it holds no resources."""
