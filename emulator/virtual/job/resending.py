"""Resends, in order, the messages lost on a faulty link within a replica, until the connection is reset."""

import math
from collections import deque

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address

from ..cluster.network import CONTROL_BYTES
from .process_state import ProcessState

SENT_AGAIN_S = 0.2  # as operating systems do


def send_again(process: ProcessState, to: Address, now: float) -> deque[m.Message]:
    """Return a queue whose messages are sent to ``to``, with retries while the link fails."""
    waiting: deque[m.Message] = deque()
    process.unsent[to] = waiting
    process.job.kernel.at(now, _Resending(process, to, now).again, None)
    return waiting


class _Resending:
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
            job.reach(process, to, waiting.popleft(), arrival)
            self._since = now
        if waiting and process.alive and now - self._since < job.reset_after_s:
            job.kernel.at(now + SENT_AGAIN_S, self.again, None)
            return
        del process.unsent[to]
        if waiting and process.alive:
            reason = f"the connection to rank {to[1]} was reset"
            lost = e.PeerLost(to[0], process.member.incarnation, reason)
            job.kernel.at(now, process.handler, lost)
