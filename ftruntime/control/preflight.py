"""Refuses to start a job that is running already, or whose store rejects its token or name."""

import time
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


class _LeaderSearch:
    """Dials the leaders that the store lists, and collects those that answer in ``found``. Raises ConfigError
    if the store refuses the token or the job's name."""

    def __init__(self, store: Where, token: bytes, job: str, only: Replica | None) -> None:
        self._loop = Loop()
        self._token = token
        self._who = PeerIdentity(OPERATOR, job)
        self._only = only
        self._pending = 0
        self.found: dict[Replica, Endpoint] = {}
        callbacks = StoreCallbacks(lambda call, answer: None, None, self._listed)
        self._client = connect(self._loop, store, token, PeerIdentity("observer", job), callbacks)
        self._loop.after(ANSWER_S, self._loop.stop)
        self._stop_if_refused()
        self._loop.run()
        self._client.close()
        if is_refusal(self._client.reason):
            raise ConfigError(f"the store at {store}: {self._client.reason}")

    def _stop_if_refused(self) -> None:
        if is_refusal(self._client.reason):
            self._loop.stop()
        self._loop.after(POLL_S, self._stop_if_refused)

    def _listed(self, ranks: tuple[RankEndpoint, ...]) -> None:
        for rank in ranks:
            if rank.position == 0 and self._only in (None, rank.replica):
                self._pending += 1
                self._dial(rank)
        if not self._pending:
            self._loop.stop()

    def _dial(self, leader: RankEndpoint) -> None:
        def connected(connection: Connection, who: PeerIdentity) -> None:
            connection.close()
            if (who.replica, who.life) == (leader.replica, leader.life):
                self.found[leader.replica] = leader.endpoint
            self._finished_one()

        Dial(
            self._loop,
            leader.endpoint,
            self._token,
            self._who,
            decode_reply,
            connected,
            lambda reason: self._finished_one(),
        )

    def _finished_one(self) -> None:
        self._pending -= 1
        if not self._pending:
            self._loop.stop()


def leaders_answer(store: Where, token: bytes, job: str) -> bool:
    """Return whether a leader of the job answers a connection. Raises ConfigError if the store refuses."""
    return bool(_LeaderSearch(store, token, job, None).found)


def refuse_second(store: Where, token: bytes, job: str, only: Replica | None = None) -> None:
    """Raise ConfigError if the job, or its replica ``only``, is already running, because a second launch
    would evict healthy replicas. It counts as running if a leader keeps answering. An unreachable store is
    not an error.
    """
    deadline = time.monotonic() + LEAVING_S
    while found := _LeaderSearch(store, token, job, only).found:
        if time.monotonic() >= deadline:
            places = ", ".join(f"replica {replica} at {at}" for replica, at in sorted(found.items()))
            raise ConfigError(
                f"job {job!r} runs already ({places}): end it first, or give this one another name"
            )
        time.sleep(2 * POLL_S)
