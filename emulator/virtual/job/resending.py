"""Resends, in order, the messages lost on a faulty link within a replica, until the connection is reset."""

import math

from ftruntime.protocol import events as e
from ftruntime.protocol.ids import Address

from ..cluster.network import CONTROL_BYTES
from .process_state import ProcessState

SENT_AGAIN_S = 0.2  # as operating systems do


class Resending:
    """Retries the unsent messages to one rank of this replica. ``_since`` is the time of the last delivery,
    or of the start of the retries."""

    def __init__(self, process: ProcessState, to: Address, now: float) -> None:
        self._process, self._to, self._since = process, to, now
        self.address = process.address

    def again(self, _: object, now: float) -> None:
        """Retry the messages that a broken link has held up. If it stays broken, reset the connection."""
        process, to = self._process, self._to
        job, waiting = process.job, process.unsent[to]
        while waiting and process.alive:
            arrival = job.network.arrival(process.address, to, CONTROL_BYTES, now)
            if arrival == math.inf:
                break
            if job.folds is not None:
                job.folds.deliver(process, to, waiting.popleft(), arrival)
            else:
                process.sent += 1
                mate = process.mates.get(to[1])
                process.tell_mate(to, None if mate is None else mate.handler, waiting.popleft(), arrival)
            self._since = now
        if waiting and process.alive and now - self._since < job.reset_after_s:
            job.kernel.at(now + SENT_AGAIN_S, self.again, None)
            return
        del process.unsent[to]
        if waiting and process.alive:
            reason = f"the connection to rank {to[1]} was reset"
            lost = e.PeerLost(to[0], process.member.incarnation, reason)
            job.kernel.at(now, process.handler, lost)
