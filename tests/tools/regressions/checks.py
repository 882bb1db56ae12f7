"""Checks a simulated job's safety invariants after every event while a regression schedule is replayed."""

from typing import NamedTuple, TypeAlias

from ftruntime.protocol.head import Commit, Head, Status
from ftruntime.protocol.ids import MemberId, Replica
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.store import Put, Request
from tests.tools.explore.honesty import dishonest
from tests.tools.explore.world import World

Asked: TypeAlias = tuple[tuple[int, Request], ...]


class Violation(NamedTuple):
    """What went wrong, and where.

    lost step        a commit was rolled back though a live member holds it or took part in it
    two lineages     a step changed without a rollback on record, or training went on off the chain
    nothing reduced  a round was committed by a replica that lacks buckets of it
    wrong data       a device applied, installed, copied or staged other data than it was told to
    samples          along the chain a sample was trained twice or never
    false record     a record misstates what its replica holds
    two quorums      a step was taken from replicas that could still train it, and given to a disjoint set
    overdue          something that should happen at once happens only after a time-out
    torn             the ranks of a replica hold different states although nothing is in flight
    stuck            the replicas never all train together again, even without further faults
    assertion        an assertion in the protocol failed
    """

    kind: str
    text: str


class Watcher:
    """Checks a simulated job's invariants. ``found`` has each violation once, ``plans`` each commit's
    plan."""

    def __init__(self) -> None:
        self.found: list[Violation] = []
        self.plans: dict[str, Plan] = {}
        self._head: Head | None = None
        self._newest: Head | None = None  # that of a store which lost it, until it is rebuilt
        self._asked: dict[Replica, Asked] = {}  # of the store, when it was last looked at
        self._tried: list[set[MemberId]] = []  # who was to train, in each plan since the last commit

    def forgot(self, newest: Head | None, stands: Head | None) -> None:
        """Record that a data loss has reverted the store's head from ``newest`` to ``stands``, which is None
        if nothing is left. Once the head is rebuilt, it is checked against ``newest``."""
        if self._newest is None:
            self._newest = newest
        self._head = stands

    def look(self, world: World) -> None:
        """Check ``world`` for new violations. Call this after every action, or a head may go unchecked."""
        if world.head is not self._head:
            before, self._head = self._head, world.head
            if world.head is not None:
                self._changed(world, before, world.head)
        for at, device in world.devices.items():
            for text in device.wrong:
                self.report("wrong data", f"rank {at}: {text}")
        for replica, asked in world.requests.items():
            if asked != self._asked.get(replica):
                self._judge_records(world, replica, asked)

    def _judge_records(self, world: World, replica: Replica, asked: Asked) -> None:
        """Check that each record which ``replica`` has just asked to write is true of its device."""
        before, self._asked[replica] = self._asked.get(replica, ()), asked
        alone = world.config.ranks_per_replica == 1
        for call in asked:
            if call not in before and isinstance(call[1], Put) and call[1].record.member.incarnation:
                for text in dishonest(call[1], world.devices[replica, 0], alone):
                    self.report("false record", text)

    def report(self, kind: str, text: str) -> None:
        violation = Violation(kind, text)
        if violation not in self.found:
            self.found.append(violation)

    def _changed(self, world: World, before: Head | None, after: Head) -> None:
        """Check a change of the head. A store that lost its head must end no round until it is rebuilt, and
        must then continue from the lost head."""
        if self._newest is not None and (before is None or after.epoch > before.epoch):
            before, self._newest = self._newest, None
        elif before is not None and before.status is Status.LOST and after.round > before.round:
            self.report("two lineages", f"round {before.round} ended in a store that had lost its head")
        if before is not None:
            self._moved(world, before, after)

    def _moved(self, world: World, before: Head, after: Head) -> None:
        commit = after.commit_of(before.round)
        if commit is not None and after.round > before.round:
            self.plans[commit.lineage] = before.plan
            self._committer(world, before, after)
            self._samples(after, commit)
        if commit is not None or after.end.lineage != before.end.lineage:
            self._tried = []
        if after.round > before.round:
            self._quorums(world, after)
        for gone in _gone(before, after):
            self._lost(world, gone, after)
        if after.status is Status.RUNNING and after.plan.base.lineage != after.end.lineage:
            self.report("two lineages", f"round {after.round} goes on from what is not the end of the chain")

    def _committer(self, world: World, before: Head, after: Head) -> None:
        """Check that every rank of the committing replica has all of the round's all-reduced gradients."""
        for at, device in world.devices.items():
            if world.member(at[0]) == after.by and not device.whole(before.round):
                self.report("nothing reduced", f"round {before.round} was committed, rank {at} lacks buckets")

    def _quorums(self, world: World, after: Head) -> None:
        """Check that a step's new plan shares a replica with each earlier plan whose replicas could still
        train that step. Otherwise two disjoint plans could replace each other for ever."""
        new, base = set(after.plan.contributors), after.plan.base
        if not new or after.status is not Status.RUNNING:
            return
        living = _living(world, after)
        for old in self._tried:
            able = {m for m in old if m.replica in living and world.member(m.replica) == m}
            if not old & new and any(_stands_at(world, m.replica, base.step, base.lineage) for m in able):
                who = [sorted(m.replica for m in each) for each in (old, new)]
                self.report(
                    "two quorums", f"step {base.step + 1} was to be trained by {who[0]}, and by {who[1]}"
                )
        self._tried.append(new)

    def _samples(self, head: Head, commit: Commit) -> None:
        """Check that the chain trained each stream's samples once each, without gaps (design 3.6)."""
        trained, lineage = [], commit.lineage
        while lineage in self.plans:
            plan = self.plans[lineage]
            trained += [r for owned in plan.ranges for r in owned]
            lineage = plan.base.lineage
        cursors: dict[int, int] = {}
        for r in sorted(trained):
            if r.start != cursors.get(r.stream, 0):
                self.report(
                    "samples", f"stream {r.stream} goes on at {r.start}, not {cursors.get(r.stream, 0)}"
                )
            cursors[r.stream] = r.start + r.count

    def _lost(self, world: World, gone: Commit, after: Head) -> None:
        """Check that a recorded rollback discarded the commit ``gone``, and that no live replica has it."""
        rollback = after.rollback
        if rollback is None or rollback.round != after.round or rollback.to_step >= gone.step:
            self.report("two lineages", f"step {gone.step} changed, and no rollback is on record")
        for replica in _living(world, after):
            if _took_part(world, replica, gone) or _holds(world, replica, gone):
                self.report(
                    "lost step", f"step {gone.step} was rolled back, though replica {replica} could have it"
                )


def _gone(before: Head, after: Head) -> list[Commit]:
    """Return the commits that the head ``after`` has discarded, apart from old ones that were trimmed."""
    stands = {c.step: c.lineage for c in after.chain}
    return [c for c in before.chain if c.step > after.end.step or stands.get(c.step, c.lineage) != c.lineage]


def _living(world: World, head: Head) -> list[Replica]:
    """Return the replicas whose current incarnation has a lease.

    The check of rollbacks uses this list, but a rollback may ignore a replica that had no lease when the
    store was read. So a schedule must not renew a lease between that read and the rollback's compare-and-set.
    """
    members = {r: world.member(r) for r in range(world.config.replicas)}
    return [r for r, m in members.items() if m and head.current(m) and m in world.register.leases]


def _took_part(world: World, replica: Replica, commit: Commit) -> bool:
    """Whether ``replica`` contributed to ``commit`` and still has a rank that has not gone past that step.
    Such a rank holds either the commit's summed gradients or the state that results from them."""
    steps = [device.state[0] for at, device in world.devices.items() if at[0] == replica]
    return world.member(replica) in commit.contributors and min(steps) <= commit.step


def _holds(world: World, replica: Replica, commit: Commit) -> bool:
    return _stands_at(world, replica, commit.step, commit.lineage)


def _stands_at(world: World, replica: Replica, step: int, lineage: str) -> bool:
    return all(d.state == (step, lineage) for at, d in world.devices.items() if at[0] == replica)


def torn(world: World) -> list[Replica]:
    """Return the replicas whose ranks hold different states. There must be none once nothing is in flight."""
    states: dict[Replica, set[object]] = {}
    for (replica, _), device in world.devices.items():
        states.setdefault(replica, set()).add(device.state)
    return [replica for replica, held in states.items() if len(held) > 1]


def level(world: World) -> bool:
    """Whether all ranks of all replicas hold the last committed state, and each leader knows that."""
    head = world.head
    assert head is not None
    end = (head.end.step, head.end.lineage)
    leaders = [world.ranks[r, 0].leader for r in range(world.config.replicas) if (r, 0) in world.ranks]
    held = [leader.held for leader in leaders if leader is not None]
    states = [device.state for device in world.devices.values()]
    whole = len(held) == world.config.replicas
    return whole and all((h.step, h.lineage) == end for h in held) and all(s == end for s in states)
