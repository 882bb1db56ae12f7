"""Invariant 17, whole_checkpoints: a checkpoint that was written whole counts, listed or not.

- A checkpoint holds a committed state.
- A rollback that no operator ordered does not go behind a checkpoint that was sealed before the recovery
  began, unless an earlier rollback has cut that checkpoint off.

Once the head has listed that step or a later one, invariant 15 takes over, because an operator or
``on_unreadable`` may then give the checkpoint up.
"""

from .entries import Entry, Sealed, typed
from .invariant import Invariant
from .world import HeadView, World


class WholeCheckpoints(Invariant):
    name = "whole_checkpoints"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._listed = 0  # the highest step that was listed, and not rolled back
        self._unlisted: list[Sealed] = []

    def on_sealed(self, e: Entry) -> None:
        if self.world.lacks_heads:
            return
        sealed, chain = typed(e), self.world.chain
        self.checked += 1
        if chain.find(sealed.lineage) is not None:
            chain.pin(sealed.lineage)
            self._unlisted += [sealed] if sealed.step > self._listed else []
        elif sealed.step >= chain.links[0].step and not chain.was_committed(sealed.lineage):
            self.fail(f"checkpoint {sealed.name} holds a state that was never committed", e)

    def on_rebuilt(self, e: Entry) -> None:
        self._unlisted = []

    def on_listed(self, e: Entry) -> None:
        self._lists(max(typed(e).steps, default=0))

    def on_checkpoint(self, e: Entry) -> None:
        self._lists(typed(e).step)

    def _lists(self, step: int) -> None:
        self._listed = max(self._listed, step)
        self._unlisted = [sealed for sealed in self._unlisted if sealed.step > step]

    def on_head(self, e: Entry, head: HeadView) -> None:
        if head.rollback is None:
            return
        reached = head.rollback["to_step"]
        for sealed in () if head.rollback.get("ordered") else self._unlisted:
            self.checked += 1
            if sealed.step > reached and sealed.t < self.world.recovering_since:
                message = f"the job goes back to step {reached}, although checkpoint {sealed.name} is whole"
                self.fail(message, e, round=head.round)
        self._listed = min(self._listed, reached)
        self._unlisted = [sealed for sealed in self._unlisted if sealed.step <= reached]
