"""The catcher's side of a fetch: one rank downloads its shard in pieces (*ranges*) from several donors.

All ranges carry the lineage of the target state, so ranges from different donors fit together bit for bit
(design 3.5). A range that has arrived is never requested again, even if its donor fails later.

    state      meaning                              leaves to
    ---------  -----------------------------------  ------------------------------------------
    FETCHING   some donor is usable                 STARVED, COMPLETE, CANCELLED
    STARVED    no donor is usable                   FETCHING (new plan; a late range pardons its
                                                    donor), COMPLETE (late ranges), CANCELLED
    COMPLETE   every range is staged                CANCELLED
    CANCELLED  the staging buffer is thrown away    -

    a donor is   when                                        until
    -----------  ------------------------------------------  ---------------------------------
    usable       named, here and under ``max_strikes``       one of the lines below
    not here     it answered NotHere                         a plan names it again
    struck out   corrupt or late ``max_strikes`` times more  it sends an intact range; or a plan
                 often than it sent an intact range          leaves nobody better
    unknown      its connection was lost, or the plan does   a plan names it again
                 not name it: nothing it sends has an effect
"""

import enum

from .effects import Effect, Send, SetTimer, Stage, Unstage
from .ids import Incarnation, MemberId, Position, Replica
from .messages import NotHere, RangeData, RangeRequest
from .plan import Target

TIMER = "range"


class FetchState(enum.IntEnum):
    FETCHING = 1
    STARVED = 2
    COMPLETE = 3
    CANCELLED = 4


MOVES: dict[FetchState, tuple[FetchState, ...]] = {
    FetchState.FETCHING: (FetchState.STARVED, FetchState.COMPLETE, FetchState.CANCELLED),
    FetchState.STARVED: (FetchState.FETCHING, FetchState.COMPLETE, FetchState.CANCELLED),
    FetchState.COMPLETE: (FetchState.CANCELLED,),
    FetchState.CANCELLED: (),
}


class _Source:
    """Tracks one donor of a fetch. ``asked`` maps each requested range to the time at which it is late."""

    def __init__(self, member: MemberId) -> None:
        self.member = member
        self.asked: dict[int, float] = {}
        self.strikes = 0
        self.here = True


class Fetch:
    """Fetches a rank's shard of the state ``target`` in ``ranges`` parts, one fetch at a time (design 3.5).

    tag:            distinguishes this fetch's timers from those of the process's other fetches
    window:         the most unanswered requests per donor
    range_timeout:  the seconds that a donor has for a range; a late range is noticed within twice this time
    max_strikes:    a donor with this many strikes is no longer asked. A timeout or a corrupt range adds a
                    strike, and an intact range removes one
    """

    def __init__(
        self,
        target: Target,
        position: Position,
        me: MemberId,
        ranges: int,
        donors: tuple[MemberId, ...],
        *,
        window: int,
        range_timeout: float,
        max_strikes: int,
        tag: int,
    ) -> None:
        assert ranges > 0 and window > 0 and range_timeout > 0 and max_strikes > 0
        assert me not in donors, "a catcher is not its own donor"
        self.target, self.tag, self.state = target, tag, FetchState.FETCHING
        self._position, self._me, self._ranges = position, me, ranges
        self._window, self._range_timeout, self._max_strikes = window, range_timeout, max_strikes
        self._donors = {member: _Source(member) for member in donors}
        self._lost: tuple[MemberId, ...] = ()  # donors of this plan whose connection was lost
        self._have = 0  # bit i: range i is staged
        self._next = 0  # ranges from here on were never asked for
        self._retry: dict[int, MemberId] = {}  # ranges to request again -> the donor that failed
        self._armed = False

    # -- read-only --------------------------------------------------------------------------

    @property
    def complete(self) -> bool:
        return self.state is FetchState.COMPLETE

    @property
    def starved(self) -> bool:
        return self.state is FetchState.STARVED

    @property
    def fetched(self) -> int:
        """The number of ranges that have arrived intact and are staged."""
        return self._have.bit_count()

    @property
    def struck(self) -> tuple[MemberId, ...]:
        """The donors that are no longer asked, because too many of their ranges were late or corrupt."""
        return tuple(m for m, s in self._donors.items() if s.here and s.strikes >= self._max_strikes)

    @property
    def unreachable(self) -> tuple[MemberId, ...]:
        """The donors whose connection was lost, or that sent too many late or corrupt ranges."""
        return (*self._lost, *self.struck)

    # -- events -----------------------------------------------------------------------------

    def start(self, now: float, out: list[Effect]) -> None:
        """Start the fetch by requesting the first parts of the shard from the donors."""
        self._settle(now, out)

    def data(self, message: RangeData, now: float, out: list[Effect]) -> None:
        """Stage a range that has arrived, if it is intact and still missing, and request more."""
        source = self._sender(message)
        if source is None or not 0 <= message.index < self._ranges:
            return
        answered = source.asked.pop(message.index, None) is not None
        if not self._has(message.index):
            if message.intact:
                self._stage(source, message.index, out)
            else:
                source.strikes += 1
                if answered:
                    self._retry[message.index] = source.member
        self._settle(now, out)

    def not_here(self, message: NotHere, now: float, out: list[Effect]) -> None:
        """Stop asking a donor that has no snapshot of the wanted state, until a plan names it again."""
        source = self._sender(message)
        if source is not None:
            source.here = False
            self._settle(now, out)

    def donor_lost(self, replica: Replica, incarnation: Incarnation, now: float, out: list[Effect]) -> None:
        """Drop a donor whose connection is gone, and ask the others for its unanswered ranges."""
        source = self._donors.pop(MemberId(replica, incarnation), None)
        if source is not None and self._running():
            self._lost += (source.member,)
            self._take_back(source, tuple(source.asked))
            self._settle(now, out)

    def ask_again(self, replica: Replica, out: list[Effect]) -> None:
        """Repeat the requests that a reset connection may have lost. They keep their deadlines, so a donor
        whose connection keeps breaking is still struck out."""
        for source in self._usable() if self._running() else ():
            for index in source.asked if source.member.replica == replica else ():
                self._request(source, index, out)

    def donors_changed(self, donors: tuple[MemberId, ...], now: float, out: list[Effect]) -> None:
        """Go on with the ``donors`` that a new plan names for the same target. What has arrived is kept.

        A donor that is named again is assumed to have the state. Donors' failure counts are reset only if no
        donor would be usable otherwise: a bad donor is better than none, and checksums catch corrupt data.
        """
        assert self._me not in donors, "a catcher is not its own donor"
        if not self._running():
            return
        self._lost = ()
        for member in [m for m in self._donors if m not in donors]:
            source = self._donors.pop(member)
            self._take_back(source, tuple(source.asked))
        self._donors = {member: self._donors.get(member) or _Source(member) for member in donors}
        for source in self._donors.values():
            source.here = True
        if not self._usable():
            for source in self._donors.values():
                source.strikes = 0
        self._settle(now, out)

    def timer(self, tag: int, now: float, out: list[Effect]) -> None:
        """Handle the fetch's timer: ask another donor for the ranges that are overdue.

        If there is no other donor, keep waiting, because only a reset drops messages. A late donor gets one
        strike for each timeout, however many of its ranges are overdue.
        """
        if tag != self.tag:
            return
        self._armed = False
        for source in self._usable():
            # A deadline more than one timeout ahead means that the clock went backwards: count it late (!).
            beyond = now + self._range_timeout
            late = tuple(index for index, due in source.asked.items() if due <= now or due > beyond)
            if late:
                source.strikes += 1
                self._put_off(source, late, now)
        self._settle(now, out)

    def cancel(self, out: list[Effect]) -> None:
        """Cancel the fetch, and discard the parts of the shard that have arrived."""
        if self.state is not FetchState.CANCELLED:
            self._move(FetchState.CANCELLED)
            out.append(Unstage(self.target.lineage))

    # -- inside -----------------------------------------------------------------------------

    def _running(self) -> bool:
        return self.state is FetchState.FETCHING or self.state is FetchState.STARVED

    def _has(self, index: int) -> bool:
        return bool(self._have >> index & 1)

    def _sender(self, message: RangeData | NotHere) -> _Source | None:
        """Return the donor that sent ``message``, or None if the message must be ignored."""
        if not self._running() or message.lineage != self.target.lineage:
            return None
        return self._donors.get(MemberId(message.replica, message.incarnation))

    def _stage(self, source: _Source, index: int, out: list[Effect]) -> None:
        # An intact range cancels one strike. A long fetch thus tolerates rare faults of a good donor, and a
        # donor that fails more often than not is still dropped.
        source.strikes = max(0, source.strikes - 1)
        self._have |= 1 << index
        self._retry.pop(index, None)
        out.append(Stage(self.target.lineage, index))

    def _usable(self) -> list[_Source]:
        return [s for s in self._donors.values() if s.here and s.strikes < self._max_strikes]

    def _take_back(self, source: _Source, indices: tuple[int, ...]) -> None:
        """Withdraw the requests for ``indices`` from ``source``, and queue the missing ones for a retry."""
        for index in indices:
            del source.asked[index]
            if not self._has(index):
                self._retry[index] = source.member

    def _put_off(self, source: _Source, indices: tuple[int, ...], now: float) -> None:
        if any(other is not source for other in self._usable()):
            self._take_back(source, indices)
            return
        for index in indices:
            source.asked[index] = now + self._range_timeout

    def _settle(self, now: float, out: list[Effect]) -> None:
        """Mark the fetch as complete or as having no usable donor, or else request more of the shard."""
        if not self._running():
            return
        if self.fetched == self._ranges:
            self._finish()
            return
        usable = self._usable()
        for source in self._donors.values():
            if source not in usable:
                self._take_back(source, tuple(source.asked))
        self._move(FetchState.FETCHING if usable else FetchState.STARVED)
        if usable:
            self._fill(usable, now, out)
            self._arm(out)

    def _finish(self) -> None:
        self._move(FetchState.COMPLETE)
        assert not self._retry, "a staged range is not asked for again"
        for source in self._donors.values():
            source.asked.clear()

    def _fill(self, usable: list[_Source], now: float, out: list[Effect]) -> None:
        """Request missing ranges in order, evenly from the ``usable`` donors, until their windows fill."""
        room = list(usable)
        while room:
            source = min(room, key=lambda s: len(s.asked))  # on a tie the first of the plan
            # Halved per strike: a donor that is late has its old requests to answer first.
            full = len(source.asked) >= max(1, self._window >> source.strikes)
            index = None if full else self._pick(source, alone=len(usable) == 1)
            if index is None:
                room.remove(source)
                continue
            source.asked[index] = now + self._range_timeout
            self._request(source, index, out)

    def _request(self, source: _Source, index: int, out: list[Effect]) -> None:
        request = RangeRequest(self.target.lineage, index, self._me.replica, self._me.incarnation)
        out.append(Send((source.member.replica, self._position), request))

    def _pick(self, source: _Source, alone: bool) -> int | None:
        """Choose the next range to request from ``source``, or None. A range that it has just failed to
        deliver is chosen only if it is ``alone``, the only usable donor."""
        again = [i for i, failed in self._retry.items() if alone or failed != source.member]
        if again:
            index = min(again)
            del self._retry[index]
            return index
        while self._next < self._ranges and self._has(self._next):
            self._next += 1
        if self._next == self._ranges:
            return None
        self._next += 1
        return self._next - 1

    def _arm(self, out: list[Effect]) -> None:
        if not self._armed:
            self._armed = True
            out.append(SetTimer(TIMER, self.tag, self._range_timeout))

    def _move(self, state: FetchState) -> None:
        if state is not self.state:
            assert state in MOVES[self.state], f"no way from {self.state.name} to {state.name}"
            self.state = state
