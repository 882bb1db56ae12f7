"""Holds what a launcher knows about its job, for all of its parts that decide or report. It does no I/O."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Incarnation, MemberId, Replica
from ftruntime.stores import RankEndpoint

from .failure import Cause, Failure
from .supervisor import ALIVE, Backoff, Limits, ProcessState, ReplicaStatus, Supervisor

REST_S: Final = 1.0  # before the second restart in a row
COMMIT_S: Final = 10.0  # a replica is alive if it has committed within this time, or within two steps


@dataclass(eq=False)
class ReplicaView:
    """What a launcher knows about one replica. ``status`` is the supervisor's part of that."""

    number: Replica
    status: ReplicaStatus
    life: int = 0  # the number of its present start, or of the next while it rests
    leader: RankEndpoint | None = None
    waiting: str = ""  # why it cannot start
    has_too_few_nodes: bool = False
    is_optional: bool = False  # it waits for hosts that the job can do without
    prompt: str = ""  # names its rank at a debugger's prompt
    ordered: Failure | None = None  # why its ranks were told to save, until it trains
    failed_at: float = 0.0  # Unix time of the newest failure
    reason: str = ""  # for its last end, also a planned one

    @property
    def state(self) -> ProcessState:
        return self.status.state


class JobView:
    """Describes a job of ``replicas`` with ``ranks`` each. Iterating over it gives their views.

    rest_s:        the delay before a restart; it doubles for each short life in a row, up to ``longest_s``.
                   With None, the first restart is immediate and later delays begin at one second
    min_replicas:  if it is not 0, so many suffice, and it is usual that the others lack hosts
    adopts:        ranks on nodes may have outlived an earlier launcher
    shrinks:       a replica goes on without its lost GPUs
    """

    def __init__(
        self,
        replicas: Iterable[Replica],
        ranks: int,
        limits: Limits,
        rest_s: float | None = None,
        longest_s: float = 300.0,
        min_replicas: int = 0,
        adopts: bool = False,
        shrinks: bool = False,
    ) -> None:
        numbers, delay_s = list(replicas), REST_S if rest_s is None else rest_s
        backoff = Backoff(delay_s, delay_s, longest_s, first_is_free=rest_s is None)
        self.supervisor = Supervisor(numbers, backoff, limits)
        self.replicas = {number: ReplicaView(number, self.supervisor[number]) for number in numbers}
        self.ranks = ranks
        self.min_replicas = min_replicas
        self.adopts = adopts
        self.shrinks = shrinks
        self.config = JobConfig()  # as the ranks have noted it
        self.head: Head | None = None
        self.leased: set[MemberId] = set()
        self.has_given_notice = False  # to all ranks, since the job ends
        self._recent_until_s = 0.0

    def __getitem__(self, number: Replica) -> ReplicaView:
        return self.replicas[number]

    def __iter__(self) -> Iterator[ReplicaView]:
        return iter(self.replicas.values())

    # -- facts from the store ------------------------------------------------------------------

    def see_commit(self, at_s: float, step_s: float) -> None:
        """Take in the time of the newest commit, and that of a usual step."""
        self._recent_until_s = at_s + max(COMMIT_S, 2 * step_s)

    def see_leaders(self, ranks: Iterable[RankEndpoint]) -> None:
        for rank in ranks:
            if rank.position == 0 and rank.replica in self.replicas:
                self[rank.replica].leader = rank

    def see_lease(self, change: s.LeaseChanged) -> bool:
        """Return whether ``change`` shows that a present life has a lease."""
        member = change.member
        if member.replica not in self.replicas:
            return False
        (self.leased.add if change.live else self.leased.discard)(member)
        if is_present := member == self.member(member.replica):
            self.supervisor.leased(member.replica, change.live)
        return is_present and change.live

    def see_record(self, change: s.RecordChanged) -> None:
        record, number = change.record, change.record.member.replica
        if number in self.replicas and 0 < record.member.incarnation == self.incarnation(number):
            if record.leaving or record.growing:
                self.supervisor.announced(number, Cause.PLANNED if record.growing else Cause.PREEMPTED)
            self.supervisor.holds(number, record.held.lineage)
            self.supervisor.paused(number, bool(record.paused))
            if record.done:
                self.supervisor.left_loop(number)

    # -- questions -----------------------------------------------------------------------------

    def in_state(self, *states: ProcessState) -> list[ReplicaView]:
        return [replica for replica in self if replica.state in states]

    def all_are(self, *states: ProcessState) -> bool:
        return all(replica.state in states for replica in self)

    @property
    def busy(self) -> bool:
        """Whether any replica has processes."""
        return bool(self.in_state(*ALIVE))

    def incarnation(self, number: Replica) -> Incarnation:
        """Return the incarnation of the replica's present life, or 0 while that has not registered."""
        if self.head is None or number >= len(self.head.incarnations):  # relaunched with more replicas
            return 0
        incarnation, nonce = self.head.incarnations[number]
        return incarnation if nonce.startswith(f"{number}/{self[number].life}/") else 0

    def member(self, number: Replica) -> MemberId:
        return MemberId(number, self.incarnation(number))

    def contributes(self, number: Replica) -> bool:
        """Return whether the replica is a contributor of the open round, and so holds the newest state."""
        return self.head is not None and self.member(number) in self.head.plan.contributors

    def commits(self, number: Replica, now: float) -> bool:
        """Return whether the replica has contributed to a recent commit, and trains on."""
        if self.head is None or now >= self._recent_until_s:
            return False
        # The time is not enough: after a pause in the first steps, the expected step is as long as the pause.
        trains_on = self[number].status.is_leased and self.contributes(number)
        return trains_on and self.member(number) in self.head.end.contributors

    def has_returned(self, number: Replica) -> bool:
        """Return whether a life whose hosts were given up is back at the store, with the only copy of the
        newest step. After an outage it can commit before its nodes hear that it has ended."""
        head, replica = self.head, self.replicas.get(number)
        if head is None or replica is None or replica.status.registered or head.stored(head.end.lineage):
            return False
        holders = {*head.end.contributors, *head.plan.contributors}
        is_sole = bool(head.end.contributors) and all(member.replica == number for member in holders)
        return is_sole and all(member in self.leased and head.current(member) for member in holders)

    def runs(self, number: Replica, life: int) -> bool:
        return (self[number].state, self[number].life) == (ProcessState.RUNNING, life)

    def is_over(self, number: Replica, life: int) -> bool:
        """Return whether that ``life`` of a replica has certainly ended, as it never has if it ``adopts``."""
        return not self.adopts and (number not in self.replicas or life < self[number].life)

    def absent(self, now: float) -> list[Replica]:
        """Return the replicas that others must not wait for at the job's start, at a rollback or at the end:
        those that are given up or awaited in vain and, with ``min_replicas``, those that lack hosts."""
        return [
            *(replica.number for replica in self.in_state(ProcessState.AWAY)),
            *(number for number in self.replicas if self.supervisor.is_awaited_in_vain(number, now)),
            *(replica.number for replica in self if self.min_replicas and replica.has_too_few_nodes),
        ]
