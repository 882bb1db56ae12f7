"""Runs all checks over a log in one pass, and reports the result.

An invariant that was never checked, though the run should have exercised it, has failed: a checker
that saw nothing has shown nothing. What a run should have exercised is read off the log itself.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from .agreement import Agreement
from .atomicity import Atomicity
from .blast_radius import BlastRadius
from .constant_batch import ConstantBatch
from .convergence import Convergence
from .durability import Durability
from .entries import ARITY, TYPES, WORK, BadEntry, Entry, Meta, typed
from .equality import Equality
from .exactly_once import ExactlyOnce
from .fencing import Fencing
from .going_back import GoingBack
from .gradient import Gradient
from .guarantees import Evidence, Guarantee, guarantees
from .invariant import Invariant, Violation
from .lives import Life
from .plain_loop import PlainLoop
from .progress import Progress
from .reader import LogReader
from .resources import Resources
from .same_program import SameProgram
from .shrinking import Shrinking
from .single_lineage import SingleLineage
from .whole_checkpoints import WholeCheckpoints
from .world import HeadView, World

ALL: tuple[type[Invariant], ...] = (
    Agreement, Atomicity, SingleLineage, Equality, ExactlyOnce, Gradient,
    Convergence, Progress, Fencing, BlastRadius, Durability, Resources,
)  # fmt: skip
# The entries of one rank about its state.
STATE = ("installed", "initial", "shard", "over", "fed", "tally", "placeholder")


@dataclass
class InvariantResult:
    """How often one invariant was checked and violated, and the first violations."""

    checked: int = 0
    violated: int = 0
    violations: list[Violation] = field(default_factory=list)

    @property
    def first(self) -> list[str]:
        return [str(violation) for violation in self.violations]


@dataclass
class Result:
    """What the checker found.

    expected: invariants that this run should have exercised
    failures: one line for each problem: an invariant was violated, an expected invariant was never checked,
              the log does not reach its end, or the job committed nothing
    corruptions_seen: how many injected silent corruptions of gradients and states showed in the log
    caveats:  what was seen and could not be judged
    """

    invariants: dict[str, InvariantResult]
    expected: frozenset[str] = frozenset()
    failures: list[str] = field(default_factory=list)
    steps_committed: int = 0
    lost_steps: int = 0
    corruptions_seen: int = 0
    truncated: str = ""
    caveats: list[str] = field(default_factory=list)
    evidence: Evidence = field(default_factory=Evidence)

    @property
    def ok(self) -> bool:
        return not self.failures

    def guarantees(self, is_whole: bool = True) -> dict[str, Guarantee]:
        """Return the verdicts on 2PC consistency, catch-up convergence and exactly-once data."""
        return guarantees(self.as_json(), self.evidence, is_whole and not self.truncated)

    def as_json(self) -> dict[str, dict[str, int]]:
        """Return the counts for a report, as {invariant: {"checked": n, "violated": n}}."""
        return {
            name: {"checked": found.checked, "violated": found.violated}
            for name, found in self.invariants.items()
        }


class Checker:
    """Checks one log against all invariants. Call ``observe`` for each entry in order, then ``finish``."""

    def __init__(self, first: Entry) -> None:
        meta = typed(first, 1)
        if not isinstance(meta, Meta):
            raise BadEntry(f"entry 1: a log begins with 'meta', not {first[0]!r}")
        if meta.config.schema != 1:
            known = "and this fthsdp reads 1; install a newer fthsdp"
            raise BadEntry(f"entry 1: the log has schema {meta.config.schema}, {known}")
        self.world = World(meta.config)
        self.invariants = [kind(self.world) for kind in ALL]
        if meta.config.batch == "constant":
            self.invariants.append(ConstantBatch(self.world))
        self.invariants += [Shrinking(self.world), SameProgram(self.world), WholeCheckpoints(self.world)]
        if meta.config.on_unreadable == "wait":
            self.invariants.append(GoingBack(self.world))
        self.entries = 1
        self._by_name: dict[str, Any] = {each.name: each for each in self.invariants}
        self._plain_loop = PlainLoop(self.world, self._by_name)
        self._table = {kind: (ARITY[kind], self._route(kind)) for kind in TYPES}

    def _route(self, kind: str) -> Callable[[Entry], None]:
        # The plain loop comes first, because it reads the gradients that ``Gradient`` replaces by their sum.
        checks = [self._plain_loop, *self.invariants] if self.world.config.loaders else self.invariants
        handlers = [h for v in checks if (h := getattr(v, f"on_{kind}", None)) is not None]
        if kind in WORK:
            return self._work(handlers)
        if kind in STATE:
            return self._state(handlers)
        if kind == "head":
            return self._head(handlers)
        keeper = getattr(self.world, f"on_{kind}", None) or getattr(self.world.audit, f"on_{kind}", None)
        return self._plain(([keeper] if keeper else []) + handlers)

    def _work(self, handlers: list[Callable[[Entry, Life, Any], None]]) -> Callable[[Entry], None]:
        lives, book_of, named = self.world.lives, self.world.books.get, self._named

        def route(entry: Entry) -> None:
            life = lives.get((entry[2], entry[3]))
            if life is None and (life := named(entry)) is None:
                return
            if entry[4] < 0:
                raise IndexError(entry[4])
            book = book_of(entry[5])
            for handler in handlers:
                handler(entry, life, book)

        return route

    def _state(self, handlers: list[Callable[[Entry, Life], None]]) -> Callable[[Entry], None]:
        def route(entry: Entry) -> None:
            life = self._named(entry)
            if life is None:
                return
            if entry[4] < 0:
                raise IndexError(entry[4])
            for handler in handlers:
                handler(entry, life)

        return route

    def _named(self, entry: Entry) -> Life | None:
        """Return the life that ``entry`` names. If that has exited, report a violation and return None."""
        self.world.now = entry[1]
        life = self.world.life(entry[2], entry[3])
        if life is None and not self.world.lacks_heads:  # only heads order the entries of several hosts
            self._by_name[Fencing.name].fail(f"{entry[2]}.{entry[3]} acts after it has exited", entry)
        return life

    def _head(self, handlers: list[Callable[[Entry, HeadView], None]]) -> Callable[[Entry], None]:
        def route(entry: Entry) -> None:
            head = HeadView(entry, self.world)
            for handler in handlers:
                handler(entry, head)
            self.world.adopt(head)

        return self._plain([route])

    def _plain(self, handlers: list[Callable[[Entry], None]]) -> Callable[[Entry], None]:
        def route(entry: Entry) -> None:
            typed(entry, self.entries)
            self.world.now = entry[1]
            for handler in handlers:
                handler(entry)

        return route

    def observe(self, entry: Entry) -> None:
        """Check the next entry of the log. Raises BadEntry if it does not fit the schema."""
        self.entries += 1
        try:
            arity, route = self._table[entry[0]]
            if len(entry) != arity:
                typed(entry, self.entries)
            route(entry)
        except TypeError, IndexError, KeyError, AttributeError, ValueError:
            typed(entry, self.entries)  # says what is wrong with it, if anything is
            self._in_range(entry)
            raise

    def _in_range(self, entry: Entry) -> None:
        """Raise BadEntry if ``entry`` names a replica or position that does not exist in the job."""
        config, fields = self.world.config, typed(entry)
        limits = {"replica": config.replicas, "position": config.ranks_per_replica}
        named = [(what, getattr(fields, what)) for what in limits if hasattr(fields, what)]
        if entry[0] == "head":
            planned = [*fields.plan.contributors, *fields.plan.catchers] if fields.plan else []
            named = [("replica", member[0]) for member in (fields.by, *planned) if member]
        for what, number in named:
            if not 0 <= number < limits[what]:
                raise BadEntry(f"entry {self.entries}: {what} {number} is not below {limits[what]}") from None

    def finish(self, truncated: str = "") -> Result:
        """Make the last checks and return the result. ``truncated`` says where the log is cut, if it is."""
        for invariant in self.invariants:
            invariant.finish()
        found = {v.name: InvariantResult(v.checked, v.violated, v.violations) for v in self.invariants}
        if not self.world.shrunk:
            del found[Shrinking.name]
        for name in (SameProgram.name, WholeCheckpoints.name):
            if not found[name].checked:
                del found[name]
        world, config = self.world, self.world.config
        evidence = replace(
            world.evidence,
            ranks=config.replicas * config.ranks_per_replica,
            positions=config.ranks_per_replica,
            commits=world.commits,
            model_positions=world.audit.model_positions,
            lacks_loaders=config.loaders is not None,
            unjudged_rounds=world.lost.unjudged_rounds(),
        )
        result = Result(
            found,
            expected=self.expected(),
            steps_committed=self.world.commits,
            lost_steps=self._by_name[Durability.name].lost_steps,
            corruptions_seen=self._by_name[Gradient.name].corruptions_seen + self.world.corrupt.seen,
            truncated=truncated,
            caveats=self._by_name[ExactlyOnce.name].overlap.caveats() + self.world.lost.caveats(),
            evidence=evidence,
        )
        result.failures = self._failures(result)
        return result

    def expected(self) -> frozenset[str]:
        """Return the names of the invariants that this run should have exercised, judging by its log."""
        world, names = self.world, set()
        disturbed = world.faults.seen > 0 or world.crashes > 0
        if world.commits:
            names |= {"atomicity", "single_lineage", "exactly_once", "gradient"}
            if world.config.replicas >= 2:
                names.add("equality")
            if world.config.batch == "constant":
                names.add("constant_batch")
        if world.built_on:  # a run may end with a commit: of the last one nobody need have applied anything
            names.add("agreement")
        if disturbed and world.ended:
            names.add("blast_radius")
        if any(incarnation >= 2 for incarnation in world.registered):
            names.add("fencing")
        if world.rollbacks or (world.crashes and world.commits_after_crash):
            names.add("durability")
        for invariant in self.invariants:
            if isinstance(invariant, (Convergence, Progress, Resources)) and invariant.due:
                names.add(invariant.name)
        if world.lost.lives:  # their journals may have been the only ones
            names -= {"agreement", "atomicity", "equality"}
        return frozenset(names)

    def _failures(self, result: Result) -> list[str]:
        lines, world = [], self.world
        for name, found in result.invariants.items():
            if found.violated:
                lines.append(f"{name}: violated {found.violated} times in {found.checked} checks")
            elif name in result.expected and not found.checked:
                lines.append(f"{name}: never checked, though this run should have exercised it")
        if result.truncated:
            lines.append(f"the log is cut off: {result.truncated}")
        elif not world.ended:
            lines.append("the log has no 'end': the run was killed or is still going")
        elif not (world.commits or world.final or world.interrupted or world.lost.store_spans):
            lines.append("no step was committed: the job has not trained at all")
        return lines


def check(entries: Iterable[Entry]) -> Result:
    """Check a log given as entries. Raises BadEntry, CorruptLog."""
    stream = iter(entries)
    first = next(stream, None)
    if first is None:
        raise BadEntry("the log is empty")
    checker = Checker(first)
    for entry in stream:
        checker.observe(entry)
    return checker.finish(entries.truncated if isinstance(entries, LogReader) else "")
