"""The all-reduce of a job with one replica, whose gradients are their own sums (ftar/README.md)."""

from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing

from .waiting import DOZE_S, as_they_come, check_given_up, is_there


class SingleReplica:
    """Only waits until the device has computed all gradients. It needs no buffer, kernel or network."""

    notices = True
    card = b"single"

    def meet(self, peer: MemberId, card: bytes) -> None:
        raise AssertionError("a single replica has no peers")

    def all_reduce(self, wanted: Summing) -> None:
        """Return when the device has computed all buckets. Raises Failure if the round is given up."""
        # The driver also sets ``news`` when the device has finished the last bucket.
        while wanted.news is not None and not is_there(wanted, len(wanted.sums) - 1):
            check_given_up(wanted.given_up)
            wanted.news.wait(DOZE_S)
            wanted.news.clear()
        if wanted.news is not None:  # most buckets share an event, and the GPU idles during each query
            with_own_event = {id(wanted.event(bucket)): bucket for bucket in range(len(wanted.sums))}
            if all(is_there(wanted, bucket) for bucket in with_own_event.values()):
                return
        for _ in as_they_come(wanted):
            pass

    def close(self) -> None:
        """Do nothing, since it holds no resources."""
