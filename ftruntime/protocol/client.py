"""A leader's view of the consensus store, and its requests in flight.

The view only moves forward. If a read returns an older head than one already seen, the client repeats it as a
linearizable read. If that read also finds an older head or none, the client reports the store as lost (design
3.2). A request may never be answered, so each has a timer. The leader decides how to handle a timeout.
"""

import msgspec

from . import store
from .effects import Effect, SetTimer, StoreCall
from .head import Head, descends
from .ids import MemberId
from .planner import Members
from .record import Record

NOTHING = (0, 0)  # the order of an empty register


class Call(msgspec.Struct, frozen=True, array_like=True):
    """A store request in flight. ``purpose`` is a label that says why the leader sent it.

    seen: ``Head.known`` of the newest head when the request was sent. If a linearizable read returns an older
          head, the store has lost data
    news: how many changes the watch had delivered when the request was sent
    """

    purpose: str
    request: store.Request
    seen: tuple[int, int] = NOTHING
    news: int = 0


class StoreClient:
    """Holds the newest head, records and leases that a leader has seen, and its unanswered requests.

    lost:      a linearizable read showed a head older than one seen before it was sent, or none at all
    stored_head:  the head that the store last showed: what the next Cas must be compared with
    """

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._calls: dict[int, Call] = {}
        self._next = 0
        self._news = 0
        self._records: dict[MemberId, Record] = {}
        self._leased: frozenset[MemberId] = frozenset()
        self._touched: dict[tuple[str, MemberId], int] = {}  # ``_news`` at each key's last watch event
        self.head: Head | None = None
        self.lost = False
        self.stored_head: Head | None = None

    @property
    def stands(self) -> tuple[int, int]:
        """The (epoch, version) of the stored head, which the next compare-and-set expects."""
        return NOTHING if self.stored_head is None else self.stored_head.order

    @property
    def members(self) -> Members:
        return Members(tuple(self._records.values()), self._leased)

    def leased(self, member: MemberId) -> bool:
        return member in self._leased

    def busy(self, purpose: str) -> bool:
        """Whether a request for ``purpose`` is in flight."""
        return any(call.purpose == purpose for call in self._calls.values())

    def waits_for(self, number: int) -> bool:
        """Whether call ``number`` is neither answered nor given up."""
        return number in self._calls

    def ask(self, purpose: str, request: store.Request, out: list[Effect]) -> None:
        """Send ``request`` and set its timeout. It is pending until ``answered`` or ``expired`` is called."""
        self._next += 1
        seen = NOTHING if self.head is None else self.head.known
        self._calls[self._next] = Call(purpose, request, seen, self._news)
        out.append(StoreCall(self._next, request))
        out.append(SetTimer("store", self._next, self._patience))

    def answered(self, number: int, answer: object, out: list[Effect]) -> Call | None:
        """Update the view from the answer to call ``number``. Return the call, or None if it was given up."""
        call = self._calls.pop(number, None)
        if isinstance(answer, store.View):
            fits = self._see(answer.head, self._went_back(call, answer.head), out)
            if fits and call is not None:
                self._take(answer, call.news)
        elif isinstance(answer, store.CasDone):
            self._see(answer.head, False, out)
        return call

    def _take(self, view: store.View, sent: int) -> None:
        """Merge the records and leases that a read returned, ``view``, into what the client knows.

        An entry that the watch has updated since the read was sent is kept, because it may be newer (!).
        ``sent`` is the number of changes that the watch had delivered at that time.
        """
        watched = [thing for thing, at in self._touched.items() if at > sent]
        records, leases = (
            {member for kind, member in watched if kind == what} for what in ("record", "lease")
        )
        known = {r.member: r for r in view.records if r.member not in records}
        self._records = known | {m: r for m, r in self._records.items() if m in records}
        self._leased = (frozenset(view.leased) - leases) | (self._leased & leases)
        for member in sorted(records):
            self._forget(member)

    def overtaken(self, call: Call) -> bool:
        """Whether the watch has delivered a change since ``call`` was sent."""
        return call.news < self._news

    def _went_back(self, call: Call | None, head: Head | None) -> bool:
        """Whether the answer ``head`` to a linearizable read shows that the store has lost data.

        ``head`` is compared with the newest head that was known when ``call`` was sent. Heads that the watch
        has delivered since then are ignored, because the store may have served the read before they were
        written.
        """
        if call is None or not isinstance(call.request, store.Read) or not call.request.linearizable:
            return False
        return (NOTHING if head is None else head.known) < call.seen

    def expired(self, number: int) -> Call | None:
        """Give up waiting for call ``number`` and return it, or None if it was answered already."""
        return self._calls.pop(number, None)

    def watched(self, change: object, out: list[Effect]) -> None:
        """Update the view with one change that the store's watch has delivered."""
        self._news += 1
        self._touched = self._touched if self._calls else {}
        if isinstance(change, store.HeadChanged):
            self._see(change.head, False, out)
        elif isinstance(change, store.RecordChanged):
            self._touched["record", change.record.member] = self._news
            self._records[change.record.member] = change.record
            self._forget(change.record.member)
        elif isinstance(change, store.LeaseChanged):
            self._touched["lease", change.member] = self._news
            self._leased = self._leased | {change.member} if change.live else self._leased - {change.member}

    def _forget(self, member: MemberId) -> None:
        """Drop records of earlier incarnations, which bounds the view to one per replica."""
        for old in [m for m in self._records if m.replica == member.replica and m < member]:
            del self._records[old]

    def _see(self, head: Head | None, went_back: bool, out: list[Effect]) -> bool:
        """Adopt ``head`` unless it is stale. Return whether the records and leases read with it are valid."""
        if self.head is None or (head is not None and head.known >= self.head.known):
            branch = self.head is not None and head is not None and not descends(head, self.head)
            self.stored_head, self.lost = head, branch
            self.head = self.head if branch else head
            return True
        if went_back:
            self.stored_head, self.lost = head, True
            return True
        if not self.busy("again"):
            self.ask("again", store.Read(linearizable=True), out)
        return False
