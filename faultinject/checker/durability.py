"""Invariant 11, durability: a committed step may be lost only if every replica that holds it is lost.

At each rollback, the check looks for a running replica that still holds a discarded step. It judges by the
ranks' log entries, not by the replicas' records. A replica holds a step if all its ranks have that step's
state. The committing replica and the next one in the ring hold the step even before they apply it, because
both have all summed gradients when the committing replica votes (design 3.3).

A replica that cannot reach the store is rightly presumed lost. So the check ignores a replica if a fault has
affected it or the store during the recovery, or in the ``stall_bound_s`` seconds before. The log of a
real job need not show a partition. There it ignores one that was silent for ``rollback_grace_s``.

- A rollback must follow a head with the status "recovering", and list the steps that it discards.
- A rollback must use the record of every reachable live replica, and go to the newest state in those records.
  Each record must name the state that the replica's ranks really hold.
- A rollback that an operator requested may discard any step. It must still list those steps, and must not be
  written by a replica.
- If a crash causes no rollback, the next commit must extend the whole chain.
"""

from .chain import Link
from .entries import Entry
from .invariant import Invariant
from .lives import Life
from .readable import short
from .world import HeadView, World

NO_STATE = "no state"  # the lineage in the record of a replica that has joined without the initial state


class Durability(Invariant):
    name = "durability"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.lost_steps = 0
        self._beginning = (world.config.origin_step, world.config.lineage_root)

    def on_head(self, e: Entry, head: HeadView) -> None:
        world = self.world
        if head.rollback is not None:
            self._rollback(e, head)
        elif head.committed and world.crashes and not world.commits_after_crash:
            self.checked += 1
            if head.closed is None or head.closed["step_after"] <= world.chain.end.step:
                self._bad("a step is committed anew after a crash without a rollback", e, head)

    def _rollback(self, e: Entry, head: HeadView) -> None:
        rollback = head.rollback
        assert rollback is not None
        self.checked += 1
        lost = self.world.chain.beyond(rollback["to_step"])
        self.lost_steps += len(lost)
        if rollback.get("ordered") and head.by is None:
            self._says(e, head, lost)
            return
        if not self.world.recovering:
            self._bad("the chain is cut without a recovering head before", e, head)
        self._says(e, head, lost)
        for life in list(self.world.lives.values()):
            if life.crashed is None and self._reachable(life) and not self._was_awaited(e, head, life):
                self._holder(e, head, life, lost)
        self._asked(e, head)
        self._records(e, head)

    def _says(self, e: Entry, head: HeadView, lost: list[Link]) -> None:
        assert head.rollback is not None
        said = head.rollback["lost_steps"]
        steps = sorted(said) if isinstance(said, list) else said
        actual = [link.step for link in lost]
        if steps != actual and steps != len(actual):
            self._bad(f"the rollback says that it loses {said}, but it loses steps {actual}", e, head)

    def _reachable(self, life: Life) -> bool:
        return self.world.faults.clean_since(life.key[0], self._settled_since())

    def _was_awaited(self, e: Entry, head: HeadView, life: Life) -> bool:
        """Whether ``life`` has sent no record in a long recovery, for a reason that the log cannot show."""
        assert head.rollback is not None
        world, grace_s = self.world, self.world.config.rollback_grace_s
        # The two times may come from different clocks.
        is_long = grace_s is not None and world.recovering and e[1] - world.recovering_since > 0.9 * grace_s
        has_answered = any((record[0], record[1]) == life.key for record in head.rollback["live"])
        return is_long and not has_answered

    def _settled_since(self) -> float:
        """Return the time ``stall_bound_s`` before the recovery began. A replica that has been reachable
        since then certainly holds a lease."""
        return self.world.recovering_since - self.world.config.stall_bound_s

    def _holder(self, e: Entry, head: HeadView, life: Life, lost: list[Link]) -> None:
        self.checked += 1
        gone = {link.lineage for link in lost}
        states = life.states()
        if not lost or not states:
            return
        if all(state is not None and state[1] in gone for state in states):
            held = min(state[0] for state in states if state is not None)
            self._bad(f"{life} is live and holds step {held}, which this rollback gives up", e, head, life)
            return
        # From a state that an earlier rollback has cut off, a replica cannot return to the steps before it.
        cut_off = [state[0] for state in states if state and self.world.chain.find(state[1]) is None]
        for link in lost:
            if life.key in (link.by, link.next) and life.since <= link.t and link.step >= max([0, *cut_off]):
                message = f"{life} is live and had every bucket of round {link.round} when it was committed"
                self._bad(f"{message}; step {link.step} is given up", e, head, life)
                return

    def _asked(self, e: Entry, head: HeadView) -> None:
        assert head.rollback is not None
        asked = {(record[0], record[1]) for record in head.rollback["live"]}
        for life in self.world.lives.values():
            current = life.key[1] == self.world.registered[life.key[0]]
            settled = life.crashed is None and life.since < self._settled_since()
            is_missed = life.key not in asked and not self._was_awaited(e, head, life)
            if current and settled and is_missed and self._reachable(life):
                self._bad(f"{life} is live, yet the rollback was made without its record", e, head, life)

    def _records(self, e: Entry, head: HeadView) -> None:
        assert head.rollback is not None
        best = 0
        for replica, incarnation, step, lineage in head.rollback["live"]:
            life = self.world.lives.get((replica, incarnation))
            if life is None or life.crashed is not None:
                continue
            self.checked += 1
            # A rank that has not said yet where it begins has begun where every process does.
            is_stateless = lineage == NO_STATE and not any(life.states())
            others = (p for p in life.positions if (life.state_of(p) or self._beginning) != (step, lineage))
            if not (is_stateless or all(self.world.lost.excuses(life.key, p, head.round) for p in others)):
                said = f"step {step} {short(lineage)}"
                self._bad(f"the record of {life} says {said}, which its ranks do not hold", e, head, life)
            link = self.world.chain.find(lineage)
            if link is not None and self._reachable(life):
                best = max(best, link.step)
        if head.rollback["to_step"] < best:
            message = f"rollback to step {head.rollback['to_step']}, though a live record offers step {best}"
            self._bad(message, e, head)

    def _bad(self, message: str, e: Entry, head: HeadView, life: Life | None = None) -> None:
        self.fail(message, e, round=head.round, members=(life.key,) if life else ())
