"""An operator's commands to a leader, over a connection authenticated by the token (``fthsdp tell``).

leave     the replica leaves as soon as a round is planned without it, and is started anew by its launcher
grow      a shrunk replica ends between two steps, so that its launcher starts it with more ranks
notice    another rank of the replica has got SIGTERM, and the leader acts as if it had got it too
rebuild   the store lost its data, and some replica will never report its head: continue without it
"""

from collections.abc import Callable
from typing import Final

import msgspec

from ftruntime.protocol import events as e
from ftruntime.protocol.rank import Rank
from ftruntime.wire import Connection, Frame, Handlers, decoder

OPERATOR: Final = "operator"  # the kind of such a connection
EVENTS: Final[dict[str, type[e.Event]]] = {
    "leave": e.Leave,
    "rebuild": e.Confirmed,
    "grow": e.Grow,
    "notice": e.Notice,
}


class OperatorRequest(msgspec.Struct, frozen=True, array_like=True, tag="Tell"):
    """An operator's command to a leader. ``word`` is a key of ``EVENTS``."""

    word: str


class OperatorReply(msgspec.Struct, frozen=True, array_like=True, tag="Told"):
    """A leader's answer to a command: why it is refused, or "" if the leader acts on it."""

    refusal: str


decode_reply = decoder(OperatorReply)
_decode_tell = decoder(OperatorRequest)


def attend(connection: Connection, rank: Rank, handle: Callable[[e.Event], object]) -> Handlers:
    """Serve an operator's requests on ``connection``."""

    def heard(message: OperatorRequest, payload: object) -> None:
        refusal = refused(rank, message.word)
        connection.send(Frame(OperatorReply(refusal)))  # first: a leaving rank may exit at once
        if not refusal:
            handle(EVENTS[message.word]())

    return Handlers(heard, decode=_decode_tell)


def refused(rank: Rank, word: str) -> str:
    """Return why ``rank`` cannot carry out the operator's command ``word``, or "" if it can."""
    if word not in EVENTS:
        return f"no word {word!r}; there are: {', '.join(EVENTS)}"
    if rank.leader is None:
        return "only the first rank of a replica hears the operator"
    if word == "grow" and rank.leader.layout is None:
        return "it is not shrunk"
    if word == "rebuild" and not rank.leader.session.store_lost:
        return "its store has not lost anything"
    return ""
