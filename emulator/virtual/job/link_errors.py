"""Turns failed, refused and reopened connections to other replicas into protocol events."""

import math

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.ids import Address, Incarnation, Round

from .process_state import ProcessState


def refused(process: ProcessState, to: Address, back: float, now: float) -> None:
    """Tell ``process`` at time ``back`` that its connection is refused, since no process runs at ``to``."""
    peer, life = to[0], process.job.hosts.known(to)
    if process.reported.get(peer, 0.0) > now:
        return  # under way already
    process.reported[peer] = back
    process.job.kernel.at(back, process.handler, e.PeerLost(peer, life, "connection refused"))


def failed(process: ProcessState, to: Address, round: Round, now: float) -> None:
    """Report the failure of the connection to ``to`` to the protocol, once."""
    failure = process.job.network.failure(process.address, to)
    peer = to[0]
    if process.reported.get(peer) == failure.time:
        return
    process.reported[peer] = failure.time
    event: e.Event
    if failure.lost:
        event = e.PeerLost(peer, _life_at(process, to), "the connection was reset")
    else:
        event = e.Transient(round, peer, "retry exceeded")
    process.job.kernel.at(max(now, failure.time), process.handler, event)


def reconnect(process: ProcessState, effect: f.Reconnect, now: float) -> None:
    """Schedule Reconnected, or PeerLost if the link does not recover in time."""
    job, to = process.job, (effect.peer, process.address[1])
    up = job.network.connected(process.address, to, now)
    if up == math.inf:
        lost = e.PeerLost(effect.peer, _life_at(process, to), "no fresh connection")
        job.kernel.at(now + job.reset_after_s, process.handler, lost)
    else:
        job.kernel.at(up, process.handler, e.Reconnected(effect.peer))


def _life_at(process: ProcessState, to: Address) -> Incarnation:
    """The incarnation of the process at ``to``; 0 if there is none."""
    target = process.job.processes.get(to)
    return 0 if target is None else target.member.incarnation
