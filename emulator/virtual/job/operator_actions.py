"""Launcher faults, and operator actions: removing, adding and reconfiguring replicas."""

from ftruntime.launch.rules.supervisor import Ended
from ftruntime.protocol.ids import Address, Position, Replica

from .commands import AskToLeave, Detach, Life, Start
from .launcher import HubOfLaunchers, Launcher

LEAVES_WITHIN_S = 180.0  # a replica that has not left by then is killed


class OperatedLauncher(Launcher):
    """A ``Launcher`` with faults and operator actions."""

    def __init__(self, hub: HubOfLaunchers, first_warm_up_s: float) -> None:
        super().__init__(hub, first_warm_up_s)
        self._second_after: dict[Replica, float] = {}
        self._hangs: set[Address] = set()  # ranks of which the next process hangs as soon as it has started
        self.hung_from_start: dict[Life, tuple[Position, ...]] = {}
        self._misconfigured: dict[Replica, bool] = {}  # whether in its program, and not in its settings
        self.other_programs: set[Life] = set()

    def _order(self, life: Life) -> Start:
        replica = life[0]
        hang = tuple(sorted(position for r, position in self._hangs if r == replica))
        self._hangs -= {(replica, position) for position in hang}
        if hang:
            self.hung_from_start[life] = hang
        other_program = self._misconfigured.get(replica, False)
        if other_program:
            self.other_programs.add(life)
        misconfigured = replica in self._misconfigured and not other_program
        return Start(life, self._warm_up[replica], hang, misconfigured, other_program=other_program)

    # -- launcher faults ---------------------------------------------------------------------------

    def hang_next(self, address: Address) -> Life:
        """Make the rank at ``address`` hang at its next start, and return (replica, number of that start)."""
        self._hangs.add(address)
        return (address[0], self.lives[address[0]])

    def end(self, replica: Replica, reason: str, now: float, how: Ended = Ended.LEFT) -> None:
        super().end(replica, reason, now, how)
        self._hub.life_ended((replica, self.lives[replica] - 1), now)

    def start_beside(self, replica: Replica, now: float) -> None:
        """Start a new life of ``replica`` at once, although the present one still runs."""
        self._hub.command(Detach(replica), now)
        self._hub.down(replica, now)
        self._start(replica, now)

    def twice(self, replica: Replica, seconds: float) -> None:
        """Make the launcher start the replica a second time, ``seconds`` after its next restart."""
        self._second_after[replica] = seconds

    def _restart(self, which: Life, now: float) -> None:
        replica, before = which[0], self.lives[which[0]]
        super()._restart(which, now)
        if self.lives[replica] > before and replica in self._second_after:
            seconds = self._second_after.pop(replica)
            self._hub.kernel.at(now + seconds, self._second, (replica, self.lives[replica] - 1))

    def _second(self, life: Life, now: float) -> None:
        if self._present(life):
            self.start_beside(life[0], now)

    def stop_looking(self, replica: Replica, until: float) -> None:
        """Make the launcher of ``replica`` do nothing until the time ``until``."""
        self._away_until[replica] = max(self._away_until[replica], until)

    # -- operators ---------------------------------------------------------------------------------

    def ask_to_leave(self, replica: Replica, now: float, sigterm: bool = False) -> None:
        """Ask the replica to leave between two steps, and end it if it does not do so in time."""
        life = (replica, self.lives[replica] - 1)
        self.preempt(replica)
        self._hub.kernel.at(now + LEAVES_WITHIN_S, self._make_leave, life)
        self._hub.command(AskToLeave(life, sigterm), now)

    def _make_leave(self, life: Life, now: float) -> None:
        if self._present(life):
            self.end(life[0], "it did not leave in time", now)

    def give_up(self, replica: Replica) -> None:
        """Stop restarting ``replica``."""
        self.supervisor.retire(replica)
        if not self.runs(replica):
            self.states[replica] = "down"

    def take_back(self, replica: Replica, now: float) -> None:
        """Allow a replica that an operator removed to run again, and schedule its restart if it is down."""
        self.supervisor.revive(replica)
        if self.states[replica] == "down":
            self._restart_later(replica, now)

    def lose(self, replica: Replica, now: float) -> None:
        self._refused.discard(replica)
        super().lose(replica, now)

    def reconfigure(self, replica: Replica, now: float, program: bool = False) -> bool:
        """Restart ``replica`` with a configuration that differs from the job's, or with a different program
        if ``program`` is true. Return whether it was restarted. A replica that is not running, or is already
        misconfigured, is left alone."""
        if not self.runs(replica) or replica in self._misconfigured:
            return False
        self._misconfigured[replica] = program
        self.preempt(replica)
        self.end(replica, "the operator restarts it with another configuration", now)
        return True

    def configure_again(self, replica: Replica, now: float) -> None:
        """Restart a misconfigured ``replica`` with the job's configuration, as an operator would."""
        self._misconfigured.pop(replica, None)
        if replica in self._refused:
            self._refused.discard(replica)
            self.take_back(replica, now)
        elif self.runs(replica):  # it could not register so far
            self.preempt(replica)
            self.end(replica, "the operator restarts it with the right configuration", now)

    def _for_good(self, replica: Replica) -> None:
        if replica in self._misconfigured and not self._stays_away(replica):
            self._refused.add(replica)
        super()._for_good(replica)
