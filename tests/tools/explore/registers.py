"""Caches the store's transitions, so the model checker runs its logic once for each content and request.

Each distinct content of the store gets a number, by which the methods refer to it.
"""

from collections import deque
from typing import NamedTuple

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Fate, Head, Status
from ftruntime.protocol.ids import Lineage, MemberId, Replica
from ftruntime.protocol.ledger import Ledger
from ftruntime.protocol.plan import Kind, Plan
from ftruntime.protocol.register import Register

from .copies import clone
from .keys import key
from .nodes import Nodes
from .tables import Table
from .world import Action, World

FIRST = (1, 1)  # the order of a job's first head


class Served(NamedTuple):
    """Holds the result of one request to the store: its next content, its answer, and any violations.

    changes:  the watch events that every leader receives
    cut:      the lineages that a rollback removed from the chain
    trimmed:  the lineages that were dropped to limit the chain's length
    rebuilt:  whether the request wrote a head into a store that had none, or a head of a later epoch
    founded:  whether that head is the first head of a new job, and not one built from the members' records
    """

    register: int
    answer: int
    changes: tuple[int, ...]
    committed: bool = False
    cut: tuple[Lineage, ...] = ()
    wrong: tuple[str, ...] = ()
    trimmed: tuple[Lineage, ...] = ()
    founded: bool = False
    rebuilt: bool = False


class Registers:
    """Numbers every content of the store that was reached, and caches the result of each request on it."""

    def __init__(self, config: JobConfig, nodes: Nodes) -> None:
        self.config, self._nodes = config, nodes
        self.table: Table[Register] = Table()
        self.ledgers: dict[Lineage, Ledger] = {}  # of every base that a plan ever had
        self._served: dict[tuple[int, Replica, int], Served] = {}
        self._expired: dict[tuple[int, MemberId], Served] = {}
        self._looks: dict[tuple[int, int, bool], bool] = {}

    def first(self, register: Register, older: int) -> int:
        """Add a copy of the store state ``register`` to the table, and return its number. A later data loss
        may undo up to ``older`` of its latest writes of the head."""
        register = clone(register)
        register.backups = deque(list(register.backups)[-older:] if older else (), maxlen=older)
        return self.number(register)

    def number(self, register: Register) -> int:
        backups = [(backup.head, sorted(backup.records.items())) for backup in register.backups]
        name = key((register.head, sorted(register.records.items()), sorted(register.leases), backups))
        if register.head is not None:
            base, genesis = register.head.plan.base, register.head.chain[0]
            self.ledgers.setdefault(genesis.lineage, (0,) * len(base.ledger))
            self.ledgers.setdefault(base.lineage, base.ledger)
        return self.table.number(register, name)

    # -- a store that loses its content ------------------------------------------------------------

    def memory(self, number: int) -> int:
        """Return how many of the latest writes of the head a data loss can undo in store state ``number``."""
        return len(self.table[number].backups)

    def forget(self, number: int, heads: int, again: bool) -> tuple[int, tuple[Lineage, ...]]:
        """Simulate a data loss in store state ``number``: undo the last ``heads`` writes of the head, or wipe
        the store if ``heads`` is 0. ``again`` allows another loss later.

        Return the number of the new store state, and the lineages of the lost commits.
        """
        register = clone(self.table[number])
        before = () if register.head is None else register.head.chain[1:]
        if heads:
            register.go_back(heads)
        else:
            register.wipe()
        if not again:
            register.backups = deque(maxlen=0)
        after = register.head
        lost = tuple(c.lineage for c in before if after is None or not after.on_chain(c.lineage))
        return self.number(register), lost

    def worth_a_look(self, number: int, node: int, at_rest: bool) -> bool:
        """Whether polling a store that lost its head may give the leader ``node`` new information."""
        found = self._looks.get((number, node, at_rest))
        if found is None:
            leader, head = self._nodes.table[node].rank.leader, self.table[number].head
            assert leader is not None
            client = leader.session.client
            shown = client.stored_head if client.lost else client.head
            news = (None if head is None else head.order) != (None if shown is None else shown.order)
            behind = client.head is not None and (head is None or head.known < client.head.known)
            waits = at_rest and (head is None or head.status is Status.LOST)
            found = ((news and behind) or waits) and not client.busy("again")
            self._looks[number, node, at_rest] = found
        return found

    def serve(self, register: int, replica: Replica, request: int) -> Served:
        """Return the result of executing a leader's ``request`` on the store content ``register``."""
        found = self._served.get((register, replica, request))
        if found is None:
            world = self._world(register, replica)
            world.requests = {replica: ((1, self._nodes.requests[request]),)}
            world.do(Action("request", (replica, 0)))
            answer = self._nodes.answers.number(world.answers[replica][0][1])
            found = self._served[register, replica, request] = self._harvest(register, world, replica, answer)
        return found

    def expire(self, register: int, member: MemberId) -> Served:
        """Return the result of ending the lease of ``member`` in the store content ``register``."""
        found = self._expired.get((register, member))
        if found is None:
            world = self._world(register, 0)
            world.expire(member)
            found = self._expired[register, member] = self._harvest(register, world, 0, 0)
        return found

    def _world(self, register: int, replica: Replica) -> World:
        world = World(self.config)
        world.register = clone(self.table[register])
        world.answers, world.watches = {replica: ()}, {replica: ()}
        return world

    def _harvest(self, number: int, world: World, replica: Replica, answer: int) -> Served:
        before, after = self.table[number].head, world.register.head
        changes = tuple(self._nodes.changes.number(c) for c in world.watches[replica])
        wrong: list[str] = []
        committed = founded = rebuilt = False
        cut = trimmed = tuple[Lineage, ...]()
        if after is not None and (before is None or before.epoch < after.epoch):
            founded, rebuilt = after.order == FIRST, True
            wrong = (
                [] if founded or after.status is Status.RECOVERING else [f"rebuilt as {after.status.name}"]
            )
        elif before is not None and after is not None and before is not after:
            committed = len(after.chain) > len(before.chain) or after.end.step > before.end.step
            cut = tuple(c.lineage for c in before.chain if c.step > after.end.step)
            kept = after.chain[: len(before.chain)]
            trimmed = tuple(c.lineage for c in before.chain if c not in kept and c.lineage not in cut)
            wrong = self._judge(before, after)
        number = self.number(world.register)
        return Served(number, answer, changes, committed, cut, tuple(wrong), trimmed, founded, rebuilt)

    # -- what may become of a head ---------------------------------------------------------------

    def _judge(self, before: Head, after: Head) -> list[str]:
        """Return a message for each rule that is broken when the head ``after`` follows ``before``."""
        wrong = []
        if after.order != (before.epoch, before.version + 1):
            wrong.append(f"head {before.order} was followed by {after.order}")
        wrong += [
            f"{c.name} is listed, and was rolled back"
            for c in after.checkpoints
            if not after.on_chain(c.lineage)
        ]
        if after.end == before.end:
            wrong += _unchanged(before, after)
        elif after.end.step == before.end.step + 1:
            wrong += _committed(before, after)
        else:
            wrong += _cut(before, after)
        if after.status is Status.RUNNING:
            wrong += self._judge_plan(before, after)
        return wrong

    def _judge_plan(self, before: Head, after: Head) -> list[str]:
        """Check that the new plan builds on the chain's end, with the ledger of all committed samples."""
        base, wrong = after.plan.base, []
        if (base.step, base.lineage) != (after.end.step, after.end.lineage):
            wrong.append(f"round {after.round} is based on {base}, the chain ends with {after.end}")
        if after.fate(before.round) is Fate.COMMITTED and after.round > before.round:
            expected = _add(before.plan)
        else:
            expected = self.ledgers.get(base.lineage, base.ledger)
        if base.ledger != expected:
            wrong.append(f"round {after.round} has ledger {base.ledger}, the chain comes to {expected}")
        if self.config.batch == "constant" and after.plan.contributors:
            samples = sum(r.count for ranges in after.plan.ranges for r in ranges)
            if samples != (wanted := self.config.replicas * self.config.samples_per_step):
                wrong.append(f"round {after.round} has {samples} samples, not {wanted}")
        for catcher in after.plan.catchers:
            if catcher.fetch is not None and not after.on_chain(catcher.fetch.lineage):
                wrong.append(
                    f"round {after.round} has {catcher.member} fetch {catcher.fetch}, which was cut off"
                )
        return wrong


def _unchanged(before: Head, after: Head) -> list[str]:
    if after.chain[-len(before.chain) :] != before.chain[-len(after.chain) :]:
        return ["the chain was changed without a commit"]
    if not before.round <= after.round <= before.round + 1:
        return [f"round {before.round} was followed by round {after.round}"]
    return []


def _committed(before: Head, after: Head) -> list[str]:
    """Check that a new commit is of the open round, by one of its contributors, and follows its plan."""
    plan, commit, wrong = before.plan, after.end, []
    if before.status is not Status.RUNNING or plan.kind is not Kind.TRAIN:
        wrong.append(f"round {before.round} was committed while {before.status.name}, {plan.kind.name}")
    if (commit.round, commit.lineage, commit.contributors) != (
        plan.round,
        plan.lineage_after,
        plan.contributors,
    ):
        wrong.append(f"{commit} was committed, but the plan is {plan}")
    if after.by not in plan.contributors or not before.current(after.by):
        wrong.append(f"round {plan.round} was committed by {after.by}")
    if after.round != before.round + 1 or before.end not in after.chain:
        wrong.append(f"the commit of round {plan.round} lost the chain before it")
    return wrong


def _cut(before: Head, after: Head) -> list[str]:
    """Check a rollback between two heads. It must start in the status RECOVERING, be recorded in the head,
    keep a prefix of the committed steps, and not go back past the newest checkpoint."""
    record, wrong = after.rollback, []
    if before.chain[: len(after.chain)] != after.chain:
        wrong.append(f"a chain that ends with {before.end} was followed by one that ends with {after.end}")
    if before.status is not Status.RECOVERING:
        wrong.append(f"a rollback of a head that is {before.status.name}")
    if record is None or (record.round, record.to_lineage) != (after.round, after.end.lineage):
        wrong.append(f"a rollback to {after.end} that is not on record")
    if before.checkpoints and after.end.step < before.checkpoints[-1].step:
        wrong.append(f"a rollback to step {after.end.step}, behind checkpoint {before.checkpoints[-1].name}")
    return wrong


def _add(plan: Plan) -> Ledger:
    """Return the ledger after the plan's samples, or () if a range does not begin at its stream's cursor."""
    cursors = list(plan.base.ledger)
    for r in sorted(r for ranges in plan.ranges for r in ranges):
        if cursors[r.stream] != r.start:
            return ()
        cursors[r.stream] += r.count
    return tuple(cursors)
