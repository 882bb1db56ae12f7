"""Keeps a collective off the GPU if it would wait there for the rest of another member's step."""

from typing import Final

from ftruntime.ftar.waiting import Failure, await_gradient, check_given_up
from ftruntime.seams import Summing

from .rendezvous import Rendezvous

LONGEST_SLEEP_S: Final = 0.005  # between looks at the store


class EarlyBuckets:
    """Finds how many collectives of the round ``wanted`` may start beside the script.

    With its first gradient, each member offers the ``usual`` number of buckets that its backward pass gives.
    So no kernel waits for a member that still loads data, or that has room for fewer early buckets. That
    matters for a script that waits for its GPU: see Note [A collective that waits on the GPU].

    One can still wait for a member that stops inside its pass. To offer only what is ready would take a
    request for each bucket, and the first member's Python relays them all beside its script.
    """

    def __init__(self, wanted: Summing, rendezvous: Rendezvous, usual: int) -> None:
        self._wanted = wanted
        self._rendezvous = rendezvous
        self._usual = usual
        self._may_start = 0  # the number of leading buckets
        self._has_store = True

    def wait_for(self, bucket: int) -> None:
        """Wait until all members offer ``bucket``, or this one has queued its last and so has left the loop's
        body. Raises Failure if the round is given up."""
        idle = 0
        while bucket >= self._may_start and bucket >= self._look():
            check_given_up(self._wanted.given_up)
            idle = await_gradient(self._wanted, bucket, idle, LONGEST_SLEEP_S)

    def _look(self) -> int:
        """Renew this member's offer, and return how many collectives may start."""
        wanted, ready = self._wanted, self._wanted.ready
        try:
            if self._has_store and ready == len(wanted.sums):
                self._rendezvous.say(wanted, "offer", ready)
            elif self._has_store:
                count = max(ready, self._usual)
                self._may_start = self._rendezvous.lowest_offer(wanted, count)
        except Failure:  # a slow store only ends the overlap, and a lost one fails a later request
            self._has_store = False
        if ready == len(wanted.sums):
            self._may_start = ready
        return self._may_start
