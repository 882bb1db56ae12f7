"""Connects a rank to its replica's tree of ranks: the leader's commands go down, and replies come up."""

from . import messages as m
from .config import JobConfig
from .effects import Effect, Send
from .errors import ErrorReport
from .gather import Ballot, RollCall
from .ids import MemberId, Position, Replica, Round
from .timing import Timing
from .tree import children, parent


class Branch:
    """Aggregates the replies of one rank's subtree. A leaf keeps no state and replies directly.

    ``up`` collects the messages from the rank at position 0 to the leader in the same process.
    """

    __slots__ = (
        "_ballots",
        "_calls",
        "_children",
        "_config",
        "_parent",
        "_timing",
        "_voters",
        "me",
        "position",
        "up",
    )

    def __init__(self, config: JobConfig, replica: Replica, position: Position) -> None:
        self._config = config
        self._parent = parent(position, config.fan_out)
        self._children = tuple(children(position, config.ranks_per_replica, config.fan_out))
        self._voters = (position, *self._children)
        self._ballots: dict[tuple[str, Round], Ballot] = {}
        self._calls: dict[tuple[str, int], RollCall] = {}
        self._timing: Timing | None = None  # of the subtree, for its next yes
        self.me = MemberId(replica, 0)
        self.position = position
        self.up: list[m.Message] = []

    def hear_only(self, children: tuple[Position, ...]) -> None:
        """Exchange messages with these ``children`` only, for drivers that run just one of several identical
        ranks. Must not be called while answers are outstanding."""
        assert not self._calls, "whose answers are outstanding is not changed"
        self._children = children
        self._voters = (self.position, *children)

    def _relay(self, message: m.Message, out: list[Effect]) -> None:
        """Forward the leader's command to the child ranks. Call this first, so that they need not wait."""
        replica = self.me.replica
        for child in self._children:
            out.append(Send((replica, child), message))

    def _tell(self, message: m.Message, out: list[Effect]) -> None:
        """Send ``message`` to this rank's parent in the tree, or from the root to the leader."""
        if self._parent is None:
            self.up.append(message)
        else:
            out.append(Send((self.me.replica, self._parent), message))

    def _cast_vote(
        self,
        voter: Position,
        round: Round,
        yes: bool,
        scalars: m.Scalars,
        report: ErrorReport | None,
        out: list[Effect],
    ) -> None:
        """Count a vote, and forward the subtree's result if it has changed."""
        if self._children:
            ballot = self._ballots.setdefault(("vote", round), Ballot(self._voters))
            news = ballot.cast(voter, yes, scalars, report)
            if news is None:
                return
            yes, scalars, report = news, ballot.scalars() if news else (), ballot.report
        timing = None
        if yes:
            timing, self._timing = self._timing, None
        self._tell(m.Vote(round, yes, scalars, None if yes else report, timing), out)

    def _cast_seal(
        self, voter: Position, round: Round, complete: bool, scalars: m.Scalars, out: list[Effect]
    ) -> None:
        """Count a rank's report of whether it has all summed gradients of a round that is being aborted. Tell
        the parent rank once the whole subtree has them, or as soon as one rank does not."""
        if self._children:
            ballot = self._ballots.setdefault(("seal", round), Ballot(self._voters))
            news = ballot.cast(voter, complete, scalars, None)
            if news is None:
                return
            complete, scalars = news, ballot.scalars() if news else ()
        self._tell(m.Sealed(round, complete, scalars), out)

    def _answer(self, topic: str, key: int, voter: Position, message: m.Message, out: list[Effect]) -> None:
        """Count a rank's reply, and send ``message`` to the parent once the whole subtree has replied."""
        if self._children:
            call = self._calls.setdefault((topic, key), RollCall(self._voters))
            call.stalled |= isinstance(message, m.Done) and message.stalled
            if not call.answer(voter):
                return
            del self._calls[topic, key]
            if call.stalled:
                message = m.Done(key, stalled=True)
        self._tell(message, out)

    def _forget_ballots(self, round: Round) -> None:
        self._ballots.pop(("vote", round), None)
        self._ballots.pop(("seal", round), None)

    def _forget_calls(self, topic: str) -> None:
        for key in [k for k in self._calls if k[0] == topic]:
            del self._calls[key]
