"""Defines the head, the one value in the store on which all replicas agree (design 3.2).

The pure functions that change the head are in ``advance.py``, ``recovery.py`` and ``registry.py``.
"""

import enum
import hashlib
from typing import TypeAlias

import msgspec

from .ids import Incarnation, Lineage, MemberId, Replica, Round, Step
from .ledger import Ledger, SampleRange
from .plan import Plan

TRAIL = 64  # number of ancestors in a head's trail
MILESTONE = "-milestone"  # ends the name of a checkpoint that is never deleted
SKIPPING = "-skipping"  # ends the name of one that was made while updates were being skipped
CANDIDATE = "-candidate"  # ends the name of one that was made after an error of the script
RELEASED_FIELDS = 18  # the fields that a head had in the first release


class Status(enum.IntEnum):
    RUNNING = 1
    RECOVERING = 2  # before a rollback: members promise, then a plan is made from the promises
    LOST = 3  # the store is older than a head that a member has seen: suspended until rebuilt


class Fate(enum.IntEnum):
    """The outcome of a round. An open round is either committed once or closed for ever."""

    OPEN = 0
    COMMITTED = 1
    CLOSED = 2


class Commit(msgspec.Struct, frozen=True, array_like=True):
    """Describes one committed step: the state that ``round`` produced, and the replicas that trained it."""

    step: Step
    lineage: Lineage
    round: Round
    contributors: tuple[MemberId, ...]


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """Names a checkpoint that the head lists: all ranks' shards of the state at ``step`` and ``lineage``."""

    name: str
    step: Step
    lineage: Lineage
    ledger: Ledger

    @property
    def milestone(self) -> bool:
        return self.name.endswith(MILESTONE)

    @property
    def rotates(self) -> bool:
        """Whether it is an ordinary checkpoint, of which only the newest ``checkpoints_kept`` are kept."""
        return not self.name.endswith((MILESTONE, SKIPPING, CANDIDATE))


class Written(msgspec.Struct, frozen=True, array_like=True):
    """A ``checkpoint`` of the state that ``round`` has committed, and that was on the chain of ``timeline``.
    ``round`` is 0 if it is unknown, so that only the chain can vouch for the state."""

    checkpoint: Checkpoint
    round: Round = 0
    timeline: Round = 0


class Fork(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Says that in ``round`` the job gave up all states beyond ``step``. The round names the new timeline."""

    round: Round
    step: Step


Quarrel: TypeAlias = tuple[Replica, Replica]  # two replicas that could not talk, the lower one first


class Penalty(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Keeps a blamed ``member`` out of plans before round ``until``. ``strikes`` counts how often it was
    blamed, and each strike doubles the time."""

    member: MemberId
    until: Round
    strikes: int

    @property
    def failed(self) -> Round:
        """The last round for whose failure this member was blamed (``blame.punish``)."""
        return self.until - (1 << self.strikes)


class Rollback(msgspec.Struct, frozen=True, array_like=True):
    """The last rollback: the old end of the chain, the target state and its source."""

    round: Round
    from_step: Step
    to_step: Step
    to_lineage: Lineage
    source: str  # live | initial | the name of a checkpoint


class Footprint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies an earlier head. ``order`` is its (epoch, version), and ``mark`` its content's digest."""

    order: tuple[int, int]
    mark: str


class SaveRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operator's request for a checkpoint of ``step`` or of a later step.

    version:  the version of the head to which it was added, which tells requests apart
    keep:     whether the checkpoint is to be a milestone
    """

    version: int
    step: Step
    keep: bool

    def met_by(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.step >= self.step and (checkpoint.milestone or not self.keep)


class Steering(msgspec.Struct, frozen=True, array_like=True):
    """Holds the operator's commands that are in force, as part of the head (``steering.py``).

    skips:  samples that no plan may contain, as sorted ranges that do not touch
    save:   the latest request for a checkpoint
    goal:   the value that ``Head.until`` would have without the operator's stop; None if there is no stop
    revive: the latest request that the launcher restart replicas, as (the head's version then, the replicas)
    """

    skips: tuple[SampleRange, ...] = ()
    save: SaveRequest | None = None
    goal: Step | None = None
    revive: tuple[int, tuple[Replica, ...]] | None = None


class Head(msgspec.Struct, frozen=True, array_like=True):
    """The one value in the store on which all replicas agree. ``round`` is the open round, and
    ``plan.round == round`` while RUNNING.

    chain:      commits from the oldest rollback target to the end; chain[0] is the genesis, the
                state lineage(0) with round 0, which is always a rollback target
    incarnations: (latest incarnation, nonce of its registration) of each replica, 0 if none yet
    job:        digest of the configuration that every member must share
    closes:     how often in a row the step's rounds were closed; each may double the next plan's timeout
    fruitless:  consecutive catch-up-only rounds that timed out without progress
    until:      the job's last step: the highest that any incarnation was asked for; 0: no limit
    trail:      digests of the last heads before this one; None if the job keeps none. They reveal a store
                that reverted to older data, even if it has been written to since
    quarrels:   the pairs of replicas that could not communicate in this step; a commit clears them
                (``blame.py``)
    skipped:    consecutive commits whose gradients were not finite, so that the update was left out
    steering:   the operator's commands that are in force
    forks:      the latest rollbacks and rebuilds (``timeline.py``)
    """

    version: int
    epoch: int
    round: Round
    status: Status
    plan: Plan
    chain: tuple[Commit, ...]
    incarnations: tuple[tuple[Incarnation, str], ...]
    job: str = ""
    checkpoints: tuple[Checkpoint, ...] = ()
    penalties: tuple[Penalty, ...] = ()
    closes: int = 0
    fruitless: int = 0
    rollback: Rollback | None = None
    trail: tuple[Footprint, ...] | None = None
    by: MemberId | None = None  # the author of this change, for diagnosis and for the checker
    until: Step = 0
    quarrels: tuple[Quarrel, ...] = ()
    skipped: int = 0
    steering: Steering = Steering()
    forks: tuple[Fork, ...] = ()

    @property
    def timeline(self) -> Round:
        return self.forks[-1].round if self.forks else 0

    @property
    def end(self) -> Commit:
        """The end of the chain: the only state that a plan may be based on."""
        return self.chain[-1]

    @property
    def finished(self) -> bool:
        """Whether the chain has reached the job's last step, so that nothing more is committed on it (!)."""
        return 0 < self.until <= self.end.step

    @property
    def goal(self) -> Step:
        """The last step that the job's processes were asked to train, ignoring an operator's stop."""
        return self.until if self.steering.goal is None else self.steering.goal

    @property
    def sent_back(self) -> bool:
        """Whether a rollback that an operator ordered is in progress. Later commits are already removed."""
        return (
            self.status is Status.RECOVERING
            and self.rollback is not None
            and self.rollback.round == self.round
        )

    @property
    def order(self) -> tuple[int, int]:
        """The (epoch, version) by which heads are ordered. A read that goes backwards is a stale one."""
        return self.epoch, self.version

    @property
    def known(self) -> tuple[int, int]:
        """The (epoch, version) that says how up to date this head is. A write that only marked the head as
        lost adds no information, so it is not counted (!)."""
        return self.epoch, self.version - (self.status is Status.LOST)

    def current(self, member: MemberId) -> bool:
        """Whether ``member`` is the latest incarnation of its replica."""
        return self.latest(member.replica) == member.incarnation

    def latest(self, replica: Replica) -> Incarnation:
        """Return the latest incarnation of ``replica``: 0 if none has registered, and -1 if only an earlier
        run of the job had this replica."""
        return self.incarnations[replica][0] if replica < len(self.incarnations) else -1

    def commit_of(self, round: Round) -> Commit | None:
        for commit in reversed(self.chain):
            if commit.round == round:
                return commit if round > 0 else None
            if commit.round < round:
                return None
        return None

    def fate(self, round: Round) -> Fate:
        """Return whether ``round`` is open, committed or closed, according to this head."""
        if round >= self.round:
            return Fate.OPEN
        return Fate.CLOSED if self.commit_of(round) is None else Fate.COMMITTED

    def fate_of(self, plan: Plan) -> Fate:
        """Return whether ``plan`` is open, committed or closed.

        The round's number alone does not tell, because a store that reverted to older data may have reopened
        the round with another plan. ``plan`` then counts as closed, whatever became of that other plan.
        """
        if plan.round >= self.round:
            same = plan.round == self.round and plan.lineage_after == self.plan.lineage_after
            return Fate.OPEN if same else Fate.CLOSED
        commit = self.commit_of(plan.round)
        same = commit is not None and commit.lineage == plan.lineage_after
        return Fate.COMMITTED if same else Fate.CLOSED

    def on_chain(self, lineage: Lineage) -> bool:
        """Whether ``lineage`` is a committed state on the chain. Nothing else is ever a base (design 3.2)."""
        return any(commit.lineage == lineage for commit in self.chain)

    def stored(self, lineage: Lineage) -> str:
        """Return where the state ``lineage`` can be loaded from: a checkpoint's name, "initial", or ""."""
        for checkpoint in self.checkpoints:
            if checkpoint.lineage == lineage:
                return checkpoint.name
        return "initial" if self.chain[0].lineage == lineage else ""


def mark(head: Head) -> str:
    """Return a digest of the whole content of ``head``.

    Fields added after the first release are left out while they have their defaults, because the trails in
    stored heads hold digests that were made without them (!).
    """
    fields = list(msgspec.structs.astuple(head))
    defaults = list(Head.__struct_defaults__)
    while len(fields) > RELEASED_FIELDS and fields[-1] == defaults.pop():
        fields.pop()
    if not head.plan.bucket_order:
        unset = 2 if head.plan.main is None else 1
        fields[Head.__struct_fields__.index("plan")] = msgspec.structs.astuple(head.plan)[:-unset]
    return hashlib.blake2b(msgspec.msgpack.encode(fields), digest_size=8).hexdigest()


def successor(head: Head, **changes: object) -> Head:
    """Return ``head`` with ``changes``, the next version, and its old digest added to its ``trail``."""
    trail = head.trail
    if trail is not None:
        trail = (*trail, Footprint(head.order, mark(head)))[-TRAIL:]
    changes = {"version": head.version + 1, "trail": trail, **changes}
    return msgspec.structs.replace(head, **changes)


def follows(head: Head, stands: Head) -> bool:
    """Whether ``head`` is the direct successor of the stored head ``stands``, or was rebuilt after a loss.

    Version numbers are not enough, because a store that reverted reuses them. A write in flight since before
    the loss must not be applied to a different head that now has the same number (!).
    """
    if not head.trail or head.epoch > stands.epoch:
        return True
    return head.trail[-1] == Footprint(stands.order, mark(stands))


def descends(head: Head, older: Head) -> bool:
    """Whether ``head`` descends from ``older``, as far as the digests in its ``trail`` show. A head of a
    later epoch was rebuilt from all members' heads, so it counts as a descendant of each."""
    if head is older or head.trail is None or head.epoch > older.epoch:
        return True
    if head.order == older.order:
        return mark(head) == mark(older)
    steps = {footprint.order: footprint.mark for footprint in head.trail}
    if not steps or older.order < min(steps):
        return True
    return steps.get(older.order) == mark(older)
