"""A worker's proxy for the hub: each call becomes a message."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from ftruntime.protocol import effects as f
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Replica, Round

from ..cluster.consensus_store import Reply
from ..job.process_state import ProcessState
from .envelopes import AnyEnvelope, LeaderNote, LeaderStatus, StoreAnswer, StoreRequest, StoreWatch

MOST_ASKED = 4_096  # requests whose answers are waited for: some are never answered


class RemoteHub:
    """Offers leaders the methods of ``Hub``, and sends each call to the hub's process.

    say: sends a message to the hub
    now: virtual seconds
    """

    def __init__(self, say: Callable[[AnyEnvelope], None], now: Callable[[], float]) -> None:
        self._say_to_hub, self._now = say, now
        self._asked: OrderedDict[int, Reply] = OrderedDict()
        self._number = 0

    def watch(self, leader: ProcessState) -> None:
        self._say_to_hub(StoreWatch(self._now(), leader.life))

    def submit(self, replica: Replica, request: s.Request, reply: Reply) -> None:
        self._number += 1
        self._asked[self._number] = reply
        if len(self._asked) > MOST_ASKED:
            self._asked.popitem(last=False)
        self._say_to_hub(StoreRequest(self._now(), replica, self._number, request))  # type: ignore[arg-type]

    def answered(self, envelope: StoreAnswer, now: float) -> None:
        reply = self._asked.pop(envelope.number, None)
        if reply is not None:
            reply(envelope.answer, now)

    def noted(self, leader: ProcessState, note: f.Note, now: float) -> None:
        self._say(leader, note.what, note.round, now, note=True)

    def computing(self, leader: ProcessState, round: Round, ready: float, now: float) -> None:
        self._say(leader, "computing", round, now, ready=ready)

    def reducing(self, leader: ProcessState, round: Round, now: float) -> None:
        self._say(leader, "reducing", round, now)

    def reduced(self, leader: ProcessState, round: Round, now: float) -> None:
        self._say(leader, "reduced", round, now)

    def applying(self, leader: ProcessState, round: Round, now: float) -> None:
        self._say(leader, "applying", round, now)

    def _say(
        self,
        leader: ProcessState,
        what: str,
        round: Round,
        now: float,
        note: bool = False,
        ready: float = 0.0,
    ) -> None:
        status = LeaderStatus(leader.life, leader.incarnation, leader.at_step, leader.trains, leader.leads)
        self._say_to_hub(LeaderNote(now, status, what, round, note, ready))
