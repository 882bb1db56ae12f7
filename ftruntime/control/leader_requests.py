"""Sends an operator's request directly to the leaders of a running job, and not through the store's head.
This is for requests that concern only one replica, and for a store that has lost the head."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from ftruntime.driver.peers.operator import OPERATOR, OperatorReply, OperatorRequest, decode_reply
from ftruntime.protocol.ids import Replica
from ftruntime.stores import RankEndpoint, StoreCallbacks, connect, where
from ftruntime.stores.query import Connect
from ftruntime.wire import Connection, Dial, Frame, Handlers, Loop, PeerIdentity, checked_token

SECONDS: Final = 10.0  # how long to wait for all replies
SETTLED_S: Final = 2.0  # after this time, no further leader is expected to register its address


def tell_leader(
    loop: Loop, token: bytes, job: str, leader: RankEndpoint, word: str, done: Callable[[str], object]
) -> None:
    """Send the request ``word`` to one leader. ``done`` receives "" if the leader accepts it, and otherwise
    the reason why it did not."""

    def met(connection: Connection, who: PeerIdentity) -> Handlers:
        def answered(message: OperatorReply, payload: object) -> None:
            connection.close()
            done(message.refusal)

        connection.send(Frame(OperatorRequest(word)))
        return Handlers(answered, done)

    def failed(reason: str) -> None:
        done(f"nobody answers at {leader.endpoint}: {reason}")

    Dial(loop, leader.endpoint, token, PeerIdentity(OPERATOR, job), decode_reply, met, failed)


class Teller:
    """Sends the request ``word`` to the leaders of ``replicas``, or to all known leaders if ``replicas`` is
    empty.

    answers:  for each replica, "" if its leader accepted the request, and otherwise the reason why it did not
    """

    def __init__(self, at: Connect, word: str, replicas: Collection[Replica]) -> None:
        self._loop = Loop()
        self._at = at
        self._word = word
        self._wanted = set(replicas)
        self._token = checked_token(at.token)
        self.answers: dict[Replica, str] = {}
        self._asked: dict[Replica, RankEndpoint] = {}
        callbacks = StoreCallbacks(lambda call, answer: None, None, self._found)
        self._store = connect(
            self._loop, where(at.store), self._token, PeerIdentity("observer", at.job), callbacks
        )

    def tell(self) -> dict[Replica, str]:
        """Send the request, wait at most ``SECONDS`` for the replies, and return ``answers``."""
        self._loop.after(SECONDS, self._loop.stop)
        self._loop.run()
        self._store.close()
        return self.answers

    def _found(self, endpoints: tuple[RankEndpoint, ...]) -> None:
        """Send the request to each leader that the store reports. Only the newest life of a replica is
        asked."""
        for leader in endpoints:
            wanted = not self._wanted or leader.replica in self._wanted
            known = self._asked.get(leader.replica)
            if leader.position == 0 and wanted and (known is None or known.life < leader.life):
                self._asked[leader.replica] = leader
                tell_leader(
                    self._loop,
                    self._token,
                    self._at.job,
                    leader,
                    self._word,
                    partial(self._record_reply, leader),
                )
        self._loop.after(0.0 if self._wanted else SETTLED_S, self._stop_if_answered)

    def _record_reply(self, leader: RankEndpoint, refusal: str) -> None:
        """Record a leader's first reply: "" if it accepted the request, or else why not. Later calls are
        ignored, so that the disconnect of a leader that was told to leave does not count as a rejection."""
        if self._asked[leader.replica] is leader:
            self.answers.setdefault(leader.replica, refusal)
        self._stop_if_answered()

    def _stop_if_answered(self) -> None:
        if self._wanted <= self._asked.keys() and self._asked.keys() <= self.answers.keys():
            self._loop.stop()
