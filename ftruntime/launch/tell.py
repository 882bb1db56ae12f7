"""``fthsdp tell``: an operator's word to the leaders of a job of real processes."""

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

SECONDS: Final = 10.0  # for all answers
HEARD_S: Final = 5.0  # in which everybody who is there says what it knows of a store's loss
SETTLED_S: Final = 2.0  # after which nobody more is expected to say where it listens
EXAMPLES = """\b
Examples:
  fthsdp tell run leave --replica 2        # it leaves between two rounds, and is started anew
  fthsdp tell run rebuild                  # the store came back empty, and a replica is gone for good
  FTHSDP_TOKEN=... fthsdp tell host:29600 leave --replica 0 --job llama
"""


def tell_leader(
    loop: Loop, token: bytes, job: str, leader: RankEndpoint, word: str, done: Callable[[str], object]
) -> None:
    """``done`` gets the reason why nothing comes of ``word``, or ""."""

    def met(connection: Connection, who: PeerIdentity) -> None:
        def answered(message: OperatorReply, payload: object) -> None:
            connection.close()
            done(message.refusal)

        connection.on_message, connection.on_lost = answered, done
        connection.send(Frame(OperatorRequest(word)))

    def failed(reason: str) -> None:
        done(f"nobody answers at {leader.endpoint}: {reason}")

    Dial(loop, leader.endpoint, token, PeerIdentity(OPERATOR, job), decode_reply, met, failed)


class Teller:
    """Says ``word`` to the leaders of ``replicas``; to all that can be found where there are none.

    answers: by replica: why not, or "" where the leader acts on it
    """

    def __init__(self, at: Connect, word: str, replicas: Collection[Replica]) -> None:
        self._loop, self._at, self._word, self._wanted = Loop(), at, word, set(replicas)
        self._token = checked_token(at.token)
        self.answers: dict[Replica, str] = {}
        self._asked: dict[Replica, RankEndpoint] = {}
        callbacks = StoreCallbacks(lambda call, answer: None, None, self._seated)
        self._store = connect(
            self._loop, where(at.store), self._token, PeerIdentity("observer", at.job), callbacks
        )

    def tell(self) -> dict[Replica, str]:
        """Returns ``answers``, at most ``SECONDS`` later."""
        self._loop.after(SECONDS, self._loop.stop)
        self._loop.run()
        self._store.close()
        return self.answers

    def _seated(self, seats: tuple[RankEndpoint, ...]) -> None:
        """Of a replica that was started anew the last life counts."""
        for seat in seats:
            wanted = not self._wanted or seat.replica in self._wanted
            known = self._asked.get(seat.replica)
            if seat.position == 0 and wanted and (known is None or known.life < seat.life):
                self._asked[seat.replica] = seat
                tell_leader(
                    self._loop, self._token, self._at.job, seat, self._word, partial(self._note, seat)
                )
        self._loop.after(0.0 if self._wanted else SETTLED_S, self._look)

    def _note(self, seat: RankEndpoint, refusal: str) -> None:
        """The first word counts: a leader that leaves hangs up."""
        if self._asked[seat.replica] is seat:
            self.answers.setdefault(seat.replica, refusal)
        self._look()

    def _look(self) -> None:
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
            time.sleep(HEARD_S)  # whoever has not spoken by the time this is told is given up (!)
        answers = Teller(at, word, replicas).tell()
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    for replica in sorted({*answers, *replicas}):
        said = answers.get(replica, "it is not known where it listens")
        print(f"replica {replica}: {said or 'it does'}", file=sys.stderr if said else sys.stdout)
    if not answers:
        print(f"fthsdp tell: no leader was found by the store at {where}", file=sys.stderr)
    sys.exit(0 if "" in answers.values() else 1)
