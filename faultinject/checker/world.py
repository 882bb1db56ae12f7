"""Holds the checker's model of the job, built from the log so far. It checks nothing, but all invariants read
it.

A ``head`` entry updates the model after the invariants have seen the entry, so that they can compare it with
the earlier state. Every other entry updates the model first.
"""

from collections.abc import Container, Sequence
from typing import Any

from .audit import Audit
from .chain import Chain, Link
from .corrupt import Corrupt
from .entries import Config, Entry, Member, Shrunk, typed
from .faults import Faults
from .guarantees import Evidence
from .lives import Life
from .lost import LostEvidence
from .rounds import Book, Books

INTERRUPTED = "interrupted"  # why a run ended that a person broke off
UNNAMED_S = 1.0  # seconds that processes may be there, and be hit, before they are registered


class HeadView:
    """Holds the parsed fields of a ``head`` entry. ``end`` is where the chain should end after this head.

    done:      the ``Book`` of the round that this head decides, if that round was open and is known
    committed: whether that round was committed
    opens:     the ``Book`` of the round that this head opens; None if the job is recovering
    target:    the commit to which this head rolls back, if it does and that commit is on the chain
    """

    def __init__(self, entry: Entry, world: World) -> None:
        _, self.t, self.version, self.epoch, self.round, status, by, closed, plan, rollback = entry
        self.recovering: bool = status == "recovering"
        self.by: Member | None = None if by is None else (by[0], by[1])
        self.closed: dict[str, Any] | None = closed
        self.rollback: dict[str, Any] | None = rollback
        self.committed = closed is not None and closed["outcome"] == "committed"
        self.done = world.open
        self.target = world.chain.find(rollback["to_lineage"]) if rollback else None
        self.opens: Book | None = None
        if plan is not None and not self.recovering:
            self.opens = Book(self.round, self.t, plan, world.config.ranks_per_replica, len(world.positions))
        self.end = (world.chain.end.step, world.chain.end.lineage)
        if closed is not None and self.committed:
            self.end = (closed["step_after"], closed["lineage_after"])
        if rollback:
            self.end = (rollback["to_step"], rollback["to_lineage"])


class World:
    """Holds the job's settings, lives, recent rounds, chain and faults, in a few words of memory per rank."""

    def __init__(self, config: Config) -> None:
        self.audit = Audit()
        self.config = config
        self.positions: Sequence[int] = config.positions or range(config.ranks_per_replica)  # that are run
        self.chain = Chain(config.lineage_root, config.origin_step)
        self.books = Books(config.ranks_per_replica)
        self.open: Book | None = None
        self.recovering = False
        self.recovering_since = 0.0
        self.faults = Faults()
        self.corrupt = Corrupt()
        self.lives: dict[Member, Life] = {}
        self.gone: dict[Member, Life] = {}
        self.shrunk: dict[Member, Shrunk] = {}
        self.growing: set[Member] = set()
        self.registered = [0] * config.replicas
        self.epoch = config.store_epoch
        self.now = 0.0
        self.commits = 0
        self.evidence = Evidence(ranks_run=config.replicas * len(self.positions))
        self.built_on = 0  # commits onto a state that a commit had made: somebody had applied that
        self.crashes = 0
        self.rollbacks = 0
        self.commits_after_crash = 0
        self.ended = False
        self.interrupted = False  # by who ran it, before its end
        self.final = False  # the job is over
        self.last_fault: float | None = None
        self.lost = LostEvidence(config)
        self.lacks_heads = False  # the store has lost those of the present time
        self._enter_round(1)

    # -- lives -------------------------------------------------------------------------------

    def life(self, replica: int, incarnation: int) -> Life | None:
        """Return this life of a replica, creating it at its first mention, or None if it has exited.

        Raises IndexError for a replica that the job does not have."""
        key = (replica, incarnation)
        found = self.lives.get(key)
        if found is None and key not in self.gone:
            if not 0 <= replica < self.config.replicas:
                raise IndexError(replica)
            found = Life(key, self.config.ranks_per_replica, self.positions, self.now)
            self.lives[key] = found
        return found

    def on_start(self, entry: Entry) -> None:
        self.life(entry[2], entry[3])

    def on_register(self, entry: Entry) -> None:
        self.life(entry[2], entry[3])
        self.registered[entry[2]] = max(self.registered[entry[2]], entry[3])

    def on_crash(self, entry: Entry) -> None:
        self.crashes += 1
        self.commits_after_crash = 0
        life = self.life(entry[2], entry[3])
        if life is not None and life.crashed is None:
            life.crashed = entry[1]

    def on_fenced(self, entry: Entry) -> None:
        life = self.life(entry[2], entry[3])
        if life is not None and life.fenced is None:
            life.fenced = entry[1]

    def on_exit(self, entry: Entry) -> None:
        life = self.life(entry[2], entry[3])
        if life is not None:
            self.gone[life.key] = self.lives.pop(life.key)
            life.forget()
        self.faults.life_over(entry[1], entry[2])
        self.corrupt.forget((entry[2], entry[3]))

    def explains_exit(self, life: Life) -> bool:
        """Return whether ``life`` had a reason to exit: it crashed, was hit by a fault, or was replaced."""
        replica, incarnation = life.key
        own = life.crashed is not None or self.faults.touched_since(replica, life.since - UNNAMED_S)
        own |= life.key in self.lost.lives
        return own or life.fenced is not None or self.registered[replica] > incarnation

    def on_shrunk(self, entry: Entry) -> None:
        self.life(entry[2], entry[3])
        self.shrunk[entry[2], entry[3]] = typed(entry)

    def on_grows(self, entry: Entry) -> None:
        if (entry[2], entry[3]) in self.shrunk:
            self.growing.add((entry[2], entry[3]))

    def speed(self, member: Member) -> float:
        """Return the throughput of ``member`` relative to a replica that has all its GPUs."""
        return self.shrunk[member].speed if member in self.shrunk else 1.0

    # -- faults and the end ---------------------------------------------------------------------

    def on_fault(self, entry: Entry) -> None:
        self.faults.begin(entry[1], entry[2])
        self.corrupt.plant(entry[2], self.registered)

    def on_heal(self, entry: Entry) -> None:
        self.faults.heal(entry[1], entry[2])

    def on_checkpoint(self, entry: Entry) -> None:
        self.chain.pin(entry[4])

    def on_refold(self, entry: Entry) -> None:
        self.positions = entry[2]
        self.evidence.ranks_run = max(self.evidence.ranks_run, self.config.replicas * len(self.positions))
        if self.open is not None:
            self.open.reseat(entry[2])

    def on_end(self, entry: Entry) -> None:
        self.ended, self.interrupted = True, entry[3] == INTERRUPTED

    def on_final(self, entry: Entry) -> None:
        self.final = True

    def on_goes_on(self, entry: Entry) -> None:
        self.final = False

    def on_last_fault(self, entry: Entry) -> None:
        self.last_fault = entry[1]

    # -- heads -----------------------------------------------------------------------------------

    def adopt(self, head: HeadView) -> None:
        """Update the rounds and the chain from ``head``. Call this after all invariants have seen it."""
        if head.epoch > self.epoch:
            self.epoch = head.epoch
            self.faults.new_epoch(head.t)
        if head.done is not None:
            self._decide(head.done, head)
        if head.rollback is not None:
            self.rollbacks += 1
            step, lineage = head.end
            self.chain.cut(head.target or Link(step, lineage, 0, head.t))
        if head.recovering and not self.recovering:
            self.recovering_since = head.t
        self.recovering = head.recovering
        self.open = head.opens
        if head.opens is not None and not self.lost.is_unstored(head.round):
            self.books.add(head.opens)
        self._enter_round(head.round)

    def _enter_round(self, round: int) -> None:
        if self.lost.is_unstored(round):
            self.lacks_heads = True
            self.faults.lose_store(self.now)

    def on_rebuilt(self, entry: Entry) -> None:
        self.lacks_heads = self.final = False
        self.open = None
        self.chain.rebuild(dict(entry[4]), entry[1])
        self.faults.new_epoch(entry[1])
        self.faults.last = entry[1]

    def _decide(self, book: Book, head: HeadView) -> None:
        book.outcome = "committed" if head.committed else "closed"
        self.evidence.aborts += book.kind == "train" and not head.committed
        if head.committed and head.closed is not None:
            book.step_after, book.lineage_after = head.closed["step_after"], head.closed["lineage_after"]
            neighbour = self._right_of(head.by, book)
            self.chain.extend(
                Link(book.step_after, book.lineage_after, book.round, head.t, head.by, neighbour)
            )
            self.commits += 1
            self.built_on += book.base_step > 0
            self.commits_after_crash += 1
        self.books.decided(book)

    def _right_of(self, by: Member | None, book: Book) -> Member | None:
        if by is None or by not in book.index:
            return None
        place = book.index[by] + 1
        if place == len(book.contributors) and self.config.catch_up == "zeros" and book.catchers:
            return None  # its neighbour sends zeros and may hold another state
        neighbour = book.contributors[place % len(book.contributors)]
        return None if neighbour == by else neighbour

    # -- who is well -------------------------------------------------------------------------------

    def well(self) -> list[Life]:
        """Return the running lives that have not crashed and that no fault affects now."""
        faults = self.faults
        return [v for v in self.lives.values() if v.crashed is None and not faults.on(v.key[0])]

    def enough(self, without: Container[Member] = ()) -> bool:
        """Whether the job should progress: it is not over, and has its store and enough healthy replicas."""
        replicas = {life.key[0] for life in self.well() if life.key not in without}
        return not self.final and len(replicas) >= self.config.min_replicas and not self.faults.store_away()
