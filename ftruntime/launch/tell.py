"""``fthsdp tell``: sends an operator's request to the leaders of a running job."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

import click

from ftruntime.driver.peers.operator import EVENTS, OPERATOR, OperatorReply, OperatorRequest, decode_reply
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Replica
from ftruntime.stores import RankEndpoint, StoreCallbacks, connect, where
from ftruntime.stores.query import Connect
from ftruntime.stores.query import connect as known
from ftruntime.wire import Connection, Dial, Frame, Loop, PeerIdentity, checked_token

SECONDS: Final = 10.0  # how long to wait for all replies
HEARD_S: Final = 5.0  # time for every live replica to report what it knows after the store was lost
SETTLED_S: Final = 2.0  # after this time, no further leader is expected to register its address
EXAMPLES = """\b
Examples:
  fthsdp tell run leave --replica 2        # it leaves between two rounds, and is started anew
  fthsdp tell run rebuild                  # the store came back empty, and a replica is gone for good
  FTHSDP_TOKEN=... fthsdp tell host:29600 leave --replica 0 --job llama
"""


def tell_leader(
    loop: Loop, token: bytes, job: str, leader: RankEndpoint, word: str, done: Callable[[str], object]
) -> None:
    """Send the request ``word`` to one leader. ``done`` receives "" if the leader accepts it, and otherwise
    the reason why it did not."""

    def met(connection: Connection, who: PeerIdentity) -> None:
        def answered(message: OperatorReply, payload: object) -> None:
            connection.close()
            done(message.refusal)

        connection.on_message = answered
        connection.on_lost = done
        connection.send(Frame(OperatorRequest(word)))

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
        """Record a leader's first reply. A leader that leaves then disconnects, which is not a refusal."""
        if self._asked[leader.replica] is leader:
            self.answers.setdefault(leader.replica, refusal)
        self._stop_if_answered()

    def _stop_if_answered(self) -> None:
        if self._wanted <= self._asked.keys() and self._asked.keys() <= self.answers.keys():
            self._loop.stop()


@click.command(epilog=EXAMPLES)
@click.argument("where", metavar="STORE|RUN")
@click.argument("word", type=click.Choice(list(EVENTS)))
@click.option("--replica", "replicas", type=click.IntRange(0), multiple=True, help="Whom; may be repeated.")
@click.option("--job", default="job", show_default=True, help="Name of the job; a run's folder knows it.")
def tell(where: str, word: str, replicas: tuple[int, ...], job: str) -> None:
    """Tell leaders of a job what only an operator can know.

    leave: the replica leaves when a round is planned without it, so that no step is lost; its launcher starts
    it anew. rebuild: the store lost what the job agreed on, and a replica that could know of more will never
    come back; the others go on with the newest step that they know, some seconds later. grow: a shrunk
    replica restarts between two steps; fthsdp launch says so itself when a GPU is back.

    STORE names the job's store as FTHSDP_STORE does, with the job's token in FTHSDP_TOKEN; RUN is the folder
    of a run. Exit status: 0 somebody acts on it; 1 nobody does; 2 bad input.
    """
    if word == "leave" and not replicas:
        raise click.UsageError("leave whom? Name a replica with --replica")
    try:
        at = known(where, job)
        if word == "rebuild":
            time.sleep(HEARD_S)  # a replica that has not reported by then is left out of the rebuild (!)
        answers = Teller(at, word, replicas).tell()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    for replica in sorted({*answers, *replicas}):
        said = answers.get(replica, "it is not known where it listens")
        print(f"replica {replica}: {said or 'it does'}", file=sys.stderr if said else sys.stdout)
    if not answers:
        print(f"fthsdp tell: no leader was found by the store at {where}", file=sys.stderr)
    sys.exit(0 if "" in answers.values() else 1)
