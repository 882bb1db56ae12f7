"""Sends an operator's request directly to the leaders of a running job, and not through the store's head.
This is for requests that concern only one replica, and for a store that has lost the head."""

from collections.abc import Callable, Collection
from contextlib import closing
from functools import partial
from typing import Final

from ftruntime.driver.peers.operator import OPERATOR, OperatorRequest, decode_reply
from ftruntime.protocol.ids import Replica
from ftruntime.stores import RankEndpoint, StoreCallbacks
from ftruntime.stores.query import Connect, asking
from ftruntime.wire import Dial, Loop, PeerIdentity, checked_token

SECONDS: Final = 10.0  # how long to wait for all replies
SETTLED_S: Final = 2.0  # after this time, no further leader is expected to register its address


def tell_leader(
    loop: Loop, at: Connect, leader: RankEndpoint, word: str, done: Callable[[str], object]
) -> None:
    """Send the request ``word`` to one leader of the job ``at``. ``done`` receives "" if the leader
    accepts it, and otherwise the reason why it did not."""

    def failed(reason: str) -> None:
        done(f"nobody answers at {leader.endpoint}: {reason}")

    met = asking(OperatorRequest(word), lambda reply: done(reply.refusal), done)
    who = PeerIdentity(OPERATOR, at.job)
    Dial(loop, leader.endpoint, checked_token(at.token), who, decode_reply, met, failed)


def tell_leaders(at: Connect, word: str, replicas: Collection[Replica]) -> dict[Replica, str]:
    """Send the request ``word`` to the leaders of ``replicas``, or to all known leaders if that is empty.
    Return what ``tell_leader`` has said of each within ``SECONDS``."""
    loop = Loop()
    asked: dict[Replica, RankEndpoint] = {}  # only the newest life of each
    answers: dict[Replica, str] = {}

    def found(ranks: tuple[RankEndpoint, ...]) -> None:
        for leader in ranks:
            is_wanted = leader.position == 0 and (not replicas or leader.replica in replicas)
            if is_wanted and (leader.replica not in asked or asked[leader.replica].life < leader.life):
                asked[leader.replica] = leader
                tell_leader(loop, at, leader, word, partial(replied, leader))
        loop.after(0.0 if replicas else SETTLED_S, stop_if_answered)

    def replied(leader: RankEndpoint, refusal: str) -> None:
        if asked[leader.replica] is leader:  # the first counts: one that was told to leave hangs up later
            answers.setdefault(leader.replica, refusal)
        stop_if_answered()

    def stop_if_answered() -> None:
        if set(replicas) <= asked.keys() <= answers.keys():
            loop.stop()

    with closing(at.client(loop, "observer", StoreCallbacks(seats=found))):
        loop.after(SECONDS, loop.stop)
        loop.run()
    return answers
