"""Refuses to start a job that is running already, or whose store rejects its token or name."""

import time
from functools import partial
from typing import Final

from ftruntime.driver.peers.operator import OPERATOR, decode_reply
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Replica
from ftruntime.stores import RankEndpoint, StoreCallbacks, Where, connect
from ftruntime.wire import Connection, Dial, Endpoint, Loop, PeerIdentity
from ftruntime.wire.handshake import is_refusal

ANSWER_S: Final = 5.0  # for the store and all leaders
LEAVING_S: Final = 5.0  # for the processes of a launcher that has just ended
POLL_S: Final = 0.25


def _living_leaders(store: Where, token: bytes, job: str, only: Replica | None) -> dict[Replica, Endpoint]:
    """Dial the leaders that the store lists, and return those that answer. Raises ConfigError if the store
    refuses the token or the job's name."""
    loop = Loop()
    pending: list[RankEndpoint] = []
    found: dict[Replica, Endpoint] = {}

    def listed(ranks: tuple[RankEndpoint, ...]) -> None:
        for leader in (rank for rank in ranks if rank.position == 0 and only in (None, rank.replica)):
            pending.append(leader)
            callbacks = partial(connected, leader), partial(finished, leader)
            Dial(loop, leader.endpoint, token, PeerIdentity(OPERATOR, job), decode_reply, *callbacks)
        if not pending:
            loop.stop()

    def connected(leader: RankEndpoint, connection: Connection, who: PeerIdentity) -> None:
        connection.close()
        if (who.replica, who.life) == (leader.replica, leader.life):
            found[leader.replica] = leader.endpoint
        finished(leader)

    def finished(leader: RankEndpoint, reason: str = "") -> None:
        pending.remove(leader)
        if not pending:
            loop.stop()

    def stop_if_refused() -> None:
        if is_refusal(client.reason):
            loop.stop()
        loop.after(POLL_S, stop_if_refused)

    client = connect(loop, store, token, PeerIdentity("observer", job), StoreCallbacks(seats=listed))
    loop.after(ANSWER_S, loop.stop)
    stop_if_refused()
    loop.run()
    client.close()
    if is_refusal(client.reason):
        raise ConfigError(f"the store at {store}: {client.reason}")
    return found


def leaders_answer(store: Where, token: bytes, job: str) -> bool:
    """Return whether a leader of the job answers a connection. Raises ConfigError if the store refuses."""
    return bool(_living_leaders(store, token, job, None))


def refuse_second(store: Where, token: bytes, job: str, only: Replica | None = None) -> None:
    """Raise ConfigError if the job, or its replica ``only``, is already running, because a second launch
    would evict healthy replicas. It counts as running if a leader keeps answering. An unreachable store is
    not an error.
    """
    deadline = time.monotonic() + LEAVING_S
    while found := _living_leaders(store, token, job, only):
        if time.monotonic() >= deadline:
            places = ", ".join(f"replica {replica} at {at}" for replica, at in sorted(found.items()))
            raise ConfigError(
                f"job {job!r} runs already ({places}): end it first, or give this one another name"
            )
        time.sleep(2 * POLL_S)
