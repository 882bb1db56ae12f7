"""Notices that a catcher's tap delivers sums more slowly than the others make them (design 3.5).

Such a catcher would never return, because it falls behind again after each new state that it fetches. Its
leader logs a warning when the sums are two steps late. It then asks the contributors to commit a round only
once the catcher has that round's sums. Waiting helps neither a frozen rank nor a dead link, so the leader
asks only while the ranks and the tap show signs of life (!):

    state     leaves to   when
    --------  ----------  -----------------------------------------------------------------------
    KEEPS_UP  CALLING     the sums are ``served_rounds`` steps late, a late tap broke, or it has
                          trailed the others for ``TRAILING_ROUNDS``
    CALLING   AWAITED     every rank has answered a roll call
    AWAITED   OVERDUE     a round has lasted as long as the others wait, and no tap has delivered in it
              SILENT      a tap's source is lost
    OVERDUE   AWAITED     a tap delivers: a held round is complete, or its source says that it has ended
              SILENT      the next round begins, or a tap's source is lost
    SILENT    CALLING     a tap delivers

The others wait in AWAITED and OVERDUE, for at most two catch-up windows of rounds. With ``served_rounds`` 0
a late catcher gets no help.
"""

import enum
from typing import Final, NamedTuple

from .advice import longest_wait
from .config import JobConfig
from .effects import Effect, Note, SetTimer
from .ids import Round

LATE_STEPS: Final = 2
WINDOWS: Final = 2
TRAILING_ROUNDS: Final = 4


class Lag(enum.IntEnum):
    KEEPS_UP = 1
    CALLING = 2
    AWAITED = 3
    OVERDUE = 4
    SILENT = 5


MOVES: dict[Lag, frozenset[Lag]] = {
    Lag.KEEPS_UP: frozenset({Lag.CALLING}),
    Lag.CALLING: frozenset({Lag.AWAITED}),
    Lag.AWAITED: frozenset({Lag.OVERDUE, Lag.SILENT}),
    Lag.OVERDUE: frozenset({Lag.AWAITED, Lag.SILENT}),
    Lag.SILENT: frozenset({Lag.CALLING}),
}


class TapLag(NamedTuple):
    """Tracks whether summed gradients reach a catcher fast enough. Methods return an updated copy.

    named:  whether its lag was logged
    until:  the last round whose commit may wait for it; 0 if it has not asked for that
    timed:  the round for which the timer named ``tap`` is running; 0 if a tap has delivered since then
    trailing: the rounds in a row in which only late sums have kept it from training
    """

    state: Lag = Lag.KEEPS_UP
    named: bool = False
    until: Round = 0
    timed: Round = 0
    trailing: int = 0

    def is_awaited(self, round: Round) -> bool:
        return self.state in (Lag.AWAITED, Lag.OVERDUE) and round <= self.until

    def late(self, config: JobConfig, round: Round, steps: int, broken: bool, out: list[Effect]) -> TapLag:
        """Handle summed gradients that arrive ``steps`` late: log that once. If they are too late, or some
        are lost (``broken``), move to CALLING, the first step in asking the other replicas to wait."""
        if steps < LATE_STEPS or not config.served_rounds or self.state is not Lag.KEEPS_UP:
            return self
        rounds = WINDOWS * config.catch_up.window
        if not self.named:
            cost = f"if its link is the cause, they wait for it in at most {rounds} steps"
            out.append(Note("lagging", round, f"it gets the sums more slowly than the others train; {cost}"))
        if broken or steps >= config.served_rounds:
            return self._moved(Lag.CALLING)._replace(named=True, until=round + rounds)
        return self._replace(named=True)

    def trailed(self, config: JobConfig, round: Round, trails: bool, out: list[Effect]) -> TapLag:
        """Count the consecutive rounds in which this replica is behind (``trails``), and treat it as late
        after ``TRAILING_ROUNDS``. Even a constant delay would keep it from ever contributing."""
        lag = self._replace(trailing=self.trailing + 1 if trails else 0)
        return lag.late(config, round, LATE_STEPS, True, out) if lag.trailing >= TRAILING_ROUNDS else lag

    def answered(self, config: JobConfig, round: Round, out: list[Effect]) -> TapLag:
        """Start asking peers to wait for this lagging catcher, now that all its ranks have proved alive."""
        return self._moved(Lag.AWAITED).begun(config, round, out) if self.state is Lag.CALLING else self

    def begun(self, config: JobConfig, round: Round, out: list[Effect]) -> TapLag:
        """Note that the ranks begin to receive ``round``'s sums. Set a timer if peers wait for them."""
        if self.state is Lag.OVERDUE:
            return self._moved(Lag.SILENT)
        if not self.is_awaited(round):
            return self
        out.append(SetTimer("tap", round, longest_wait(config.timeouts)))
        return self._replace(timed=round)

    def timed_out(self) -> TapLag:
        """Return a copy in state OVERDUE: the summed gradients did not arrive while the peers waited."""
        return self._moved(Lag.OVERDUE)

    def lost(self) -> TapLag:
        """Note that a rank has lost the connection to its tap's source."""
        return self._moved(Lag.SILENT) if self.state in (Lag.AWAITED, Lag.OVERDUE) else self

    def delivered(self) -> TapLag:
        """Note that a tap has delivered a round's last chunk, or has said that no more will come."""
        if self.state is Lag.OVERDUE:
            return self._moved(Lag.AWAITED)
        return self._moved(Lag.CALLING) if self.state is Lag.SILENT else self._replace(timed=0)

    def _moved(self, state: Lag) -> TapLag:
        assert state in MOVES[self.state], f"{self.state.name} to {state.name}"
        return TapLag(state, self.named, self.until)
