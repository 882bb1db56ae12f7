"""Runs an all-reduce back end, such as FTAR or NCCL, for one round after another (driver/README.md).

A thread of its own calls the back end. So neither the control thread nor the training thread waits for it,
and a round is summed while its later gradients are still computed.
"""

import queue
import threading
import time
from collections.abc import Callable, Set
from dataclasses import dataclass
from typing import Final, NamedTuple

from ftruntime.driver.device.external_round import ExternalRound
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.events import Summed
from ftruntime.protocol.ids import MemberId, Round
from ftruntime.seams import AllReduce, Failure, OffersSumBuffers, Summing
from ftruntime.system.threads import RankThread
from ftruntime.wire import Loop

LOOK_S: Final = 1e-3  # between polls for a peer's card
LAST_S: Final = 5.0  # for the back end to release its resources when the rank ends
ALL_ROUNDS: Final = 1 << 62
FATAL: Final = (ErrorClass.LOCAL_FATAL, ErrorClass.JOB_FATAL)


class SumCallbacks(NamedTuple):
    """The callbacks by which the all-reduce thread reports to the event loop: ``made`` when the back end has
    a new card, ``summed`` with each round's outcome, and ``failed`` when the back end is unusable."""

    made: Callable[[], object]
    summed: Callable[[Summed], object]
    failed: Callable[[ErrorReport], object]


@dataclass(eq=False, repr=False)
class ExternalSums:
    """Runs each round's all-reduce on a background thread. ``make`` creates the back end, such as FTAR or
    NCCL, once the rank has registered and has a member id.

    card_of:   returns the card that another member has published, or None if there is none yet
    patience:  seconds to wait for a card. If the back end ignores ``give_up`` for twice this time, the rank
               fails
    card:      this rank's own card; empty until there is a back end
    Called on the control thread.
    """

    _loop: Loop
    _make: Callable[[MemberId], AllReduce]
    _card_of: Callable[[MemberId], bytes | None]
    _patience: float
    _callbacks: SumCallbacks

    def __post_init__(self) -> None:
        self.card = b""
        self._back_end: AllReduce | None = None
        self._inbox: queue.SimpleQueue[tuple[Summing, ExternalRound | None] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._over: Round = 0  # rounds up to this one are given up
        self._busy_with: Round = 0  # the round that the thread is in; 0: none
        self._lost: set[MemberId] = set()
        self._news = threading.Event()  # for which the back end may be waiting
        self._met: dict[MemberId, bytes] = {}

    @property
    def path(self) -> str:
        """The path of a built-in all-reduce (``Verified.path``), or "" if there is none."""
        return getattr(self._back_end, "path", "")

    def is_cut_off(self) -> bool:
        """Return ``Verified.is_cut_off``; plug-ins get no trials. Any thread may call it."""
        return getattr(self._back_end, "is_cut_off", False)

    def begin(self, me: MemberId) -> None:
        """Start the all-reduce thread, now that the rank has registered as ``me``."""
        self._thread = RankThread(target=self._run, args=(me,), name="ft-sums", daemon=True)
        self._thread.start()

    def sum(self, wanted: Summing, here: Set[MemberId], memory: ExternalRound | None = None) -> None:
        """Queue the all-reduce ``wanted``; its outcome goes to ``SumCallbacks.summed``. ``here`` lists the
        members that are connected now, which no longer count as lost. ``memory``, if given, allocates the
        result buffers.
        """
        self._lost = self._lost - here
        self._news = wanted.news or self._news
        self._inbox.put((wanted, memory))

    def give_up(self, round: Round) -> None:
        """Ask the back end to abort the all-reduce of ``round``, if that has not finished."""
        self._over = max(self._over, round)
        self._news.set()
        self._loop.after(self._patience, lambda: self._check_ended(round, again=True))

    def _check_ended(self, round: Round, again: bool) -> None:
        """Fail the rank if the back end still hangs in ``round`` or an earlier round, which was given up.

        A call that hangs in a device driver cannot be interrupted, so the rank has to end. With ``again``,
        wait once more before failing. The whole process may have been suspended, and then the first timer
        fires on resuming, before the back end has had time to return.
        """
        stuck_in = self._busy_with
        if not 0 < stuck_in <= round:
            return
        if again:
            self._loop.after(self._patience, lambda: self._check_ended(round, again=False))
            return
        reason = f"the all-reduce of round {stuck_in} hangs {2 * self._patience:g} s after it was given up"
        self._callbacks.failed(ErrorReport(ErrorClass.LOCAL_FATAL, reason))

    def lost(self, peer: MemberId) -> None:
        """Record that the process of ``peer`` is gone."""
        self._lost = {other for other in self._lost if other.replica != peer.replica} | {peer}
        self._news.set()

    def publish(self, card: bytes) -> None:
        """Replace this rank's card. The all-reduce thread calls it."""
        self.card = card
        self._loop.call(self._callbacks.made)

    def close(self) -> None:
        """Close the back end: some libraries crash at exit otherwise."""
        self._over = ALL_ROUNDS
        self._inbox.put(None)
        if self._thread is not None:
            self._thread.join(LAST_S)

    # -- the thread that sums --------------------------------------------------------------------

    def _run(self, me: MemberId) -> None:
        try:
            back_end = self._back_end = self._make(me)
            self.publish(back_end.card)
            while (queued := self._inbox.get()) is not None:
                self._busy_with = queued[0].round
                ended = self._sum_into(me, back_end, *queued)
                self._busy_with = 0
                del queued  # its memory may be used again
                self._report(ended)
            back_end.close()
        except Exception as error:
            self._fail(ErrorReport(ErrorClass.LOCAL_FATAL, f"{type(error).__name__}: {error}"))

    def _report(self, ended: Summed) -> None:
        if ended.report is not None and ended.report.error_class in FATAL:
            self._fail(ended.report)
        else:
            self._loop.call(lambda: self._callbacks.summed(ended))

    def _fail(self, report: ErrorReport) -> None:
        self._loop.call(lambda: self._callbacks.failed(report))

    def _sum_into(
        self, me: MemberId, back_end: AllReduce, wanted: Summing, memory: ExternalRound | None
    ) -> Summed:
        if memory is None:
            return self._sum(me, back_end, wanted)
        offered = back_end.sum_buffers(wanted.sizes) if isinstance(back_end, OffersSumBuffers) else None
        ended = self._sum(me, back_end, memory.allocate(wanted, offered))
        if ended.whole:
            memory.complete()
        return ended

    def _sum(self, me: MemberId, back_end: AllReduce, wanted: Summing) -> Summed:
        # ``given_up`` must not refer to ``wanted``: the cycle would keep its memory alive (!).
        round = wanted.round
        members = wanted.members

        def given_up() -> bool:
            # Even a back end that notices deaths may not notice this one: RDMA sends no reset.
            return self._over >= round or not self._lost.isdisjoint(members)

        wanted = wanted._replace(given_up=given_up)
        try:
            self._meet(me, back_end, wanted)
            back_end.all_reduce(wanted)
        except Failure as failure:
            self._met.clear()  # connections may have been cut
            return Summed(wanted.round, failure.whole, self._named(failure.report, wanted))
        return Summed(wanted.round, True)

    def _meet(self, me: MemberId, back_end: AllReduce, wanted: Summing) -> None:
        """Pass the cards of the round's members to the back end, waiting for any that is missing. That is
        rare: members publish their cards when they register, long before a plan names them."""
        until = time.monotonic() + self._patience
        self._met = {peer: card for peer, card in self._met.items() if peer in wanted.members}
        for peer in (member for member in wanted.members if member != me):
            while (card := self._card_of(peer)) is None:
                if wanted.given_up():
                    raise Failure(ErrorReport(ErrorClass.TRANSIENT, "the round was given up"))
                if time.monotonic() > until:
                    reason = f"replica {peer} never said how it is reached"
                    raise Failure(ErrorReport(ErrorClass.PEER_LOST, reason, (peer.replica,)))
                time.sleep(LOOK_S)
            if self._met.get(peer) != card:
                back_end.meet(peer, card)
                self._met[peer] = card

    def _named(self, report: ErrorReport, wanted: Summing) -> ErrorReport:
        """Return the error ``report``, changed to blame the members of the round that are known to be lost.

        This is needed because some back ends cannot detect a dead peer themselves. A report that is fatal, or
        that already blames a replica, is returned unchanged.
        """
        lost = tuple(member.replica for member in wanted.members if member in self._lost)
        if report.accused or not lost or report.error_class in FATAL:
            return report
        names = ", ".join(map(str, lost))
        return ErrorReport(ErrorClass.PEER_LOST, f"replica {names} is lost: {report.reason}", lost)
