"""Serves snapshots (*frozen* copies) of a rank's state to replicas that catch up.

When a plan names a state to serve, the donor copies that state to host memory before anything changes it. So
all ranges of a fetch come from the same (step, lineage), however long the fetch takes (design 3.5).

    request for a lineage ...           from ...                          answer
    ----------------------------------  --------------------------------  -----------------------
    frozen here                         a catcher that the plan names     SendRange
    named by the plan, not frozen here  a catcher that the plan names     NotHere
    any                                 a named catcher's older process   NotHere
    any, of another position or         anyone                            NotHere
    beyond the last range
    any other                           anyone                            none yet: it waits for
                                                                          the next plan, which
                                                                          serves or refuses it

Requests wait because a catcher's rank may hear of a plan sooner than its donor's rank does.
"""

from collections.abc import Mapping

from .effects import Effect, Freeze, Release, Send, SendRange
from .ids import Address, Lineage, MemberId, Position
from .messages import NotHere, RangeRequest
from .plan import Target

Wanted = Mapping[Lineage, frozenset[MemberId]]  # state to keep frozen -> catchers that may fetch it


class Donor:
    """Keeps frozen copies of one rank's shard, and serves their ranges to replicas that catch up.

    ranges:       number of ranges in this rank's shard
    max_frozen:   the most frozen copies that host memory allows at one time; further ones are not made
    max_waiting:  the most requests that may wait for their plan; further ones are refused
    """

    def __init__(
        self, me: MemberId, position: Position, ranges: int, *, max_frozen: int, max_waiting: int
    ) -> None:
        assert ranges > 0 and max_frozen > 0 and max_waiting >= 0
        self._me, self._position, self._ranges = me, position, ranges
        self._max_frozen, self._max_waiting = max_frozen, max_waiting
        self._wanted: Wanted = {}  # replaced as a whole, never changed in place
        self._frozen: tuple[Lineage, ...] = ()
        self._waiting: dict[RangeRequest, Address] = {}

    @property
    def frozen(self) -> tuple[Lineage, ...]:
        """The lineages of the state snapshots that this rank keeps for catchers, oldest first."""
        return self._frozen

    @property
    def waiting(self) -> int:
        """The number of catchers' requests that are queued until this rank gets the plan that allows them."""
        return len(self._waiting)

    def plan(self, wanted: Wanted, held: Target | None, out: list[Effect]) -> None:
        """Make and free frozen copies as a new plan requires, then answer the requests that waited for it.

        ``wanted`` has the states that the plan tells this rank to serve, and copies of other states are
        freed. ``held`` is this rank's current state, or None; it is copied if it is wanted. Requests for a
        state that is neither held nor already copied are rejected.

        Call this before any other effect of the plan: the copy must precede any change of state (!) (design
        3.5).
        """
        self._wanted = {lineage: frozenset(members) for lineage, members in wanted.items()}
        # Released first, so that never more than max_frozen copies exist.
        self._release([lineage for lineage in self._frozen if lineage not in wanted], out)
        if held is not None and held.lineage in wanted:
            self._freeze(held, out)
        waiting, self._waiting = self._waiting, {}
        for request, source in waiting.items():
            self._answer(source, request, out)

    def request(self, source: Address, message: RangeRequest, out: list[Effect]) -> None:
        """Answer a catcher's request for a part of the state, or queue it if a later plan may allow it."""
        if self._early(source, message) and self._room_for(message):
            self._waiting[message] = source
        else:
            self._answer(source, message, out)

    # -- inside -----------------------------------------------------------------------------

    def _freeze(self, held: Target, out: list[Effect]) -> None:
        if held.lineage not in self._frozen and len(self._frozen) < self._max_frozen:
            self._frozen += (held.lineage,)
            out.append(Freeze(held.step, held.lineage))

    def _release(self, lineages: list[Lineage], out: list[Effect]) -> None:
        for lineage in lineages:
            out.append(Release(lineage))
        self._frozen = tuple(x for x in self._frozen if x not in lineages)

    def _valid(self, source: Address, message: RangeRequest) -> bool:
        return source == (message.replica, self._position) and 0 <= message.index < self._ranges

    def _early(self, source: Address, message: RangeRequest) -> bool:
        """Whether a plan that this rank has not heard of yet might allow the request."""
        if not self._valid(source, message):
            return False
        named = self._wanted.get(message.lineage, frozenset())
        return all(m.replica != message.replica or m.incarnation < message.incarnation for m in named)

    def _room_for(self, message: RangeRequest) -> bool:
        return message in self._waiting or len(self._waiting) < self._max_waiting

    def _answer(self, source: Address, message: RangeRequest, out: list[Effect]) -> None:
        catcher = MemberId(message.replica, message.incarnation)
        allowed = catcher in self._wanted.get(message.lineage, frozenset())
        if allowed and message.lineage in self._frozen and self._valid(source, message):
            out.append(SendRange(source, message.lineage, message.index))
        else:
            refusal = NotHere(message.lineage, self._me.replica, self._me.incarnation)
            out.append(Send(source, refusal))
