"""Invariant 15, going_back: a job never goes back behind its newest checkpoint, unless an operator says so.

It is judged from the ``listed`` entries, in logs of jobs that wait for unreadable checkpoints.

- A rollback that no operator ordered ends at or after the newest listed checkpoint.
- No replica removes the newest checkpoint from the list, except by listing a newer one.
- A rollback records the step that the job had reached before it.
"""

from .entries import Entry
from .invariant import Invariant
from .world import HeadView, World


class GoingBack(Invariant):
    name = "going_back"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._newest = 0  # the step of the newest listed checkpoint

    def on_listed(self, e: Entry) -> None:
        _, _, steps, by = e
        newest = max(steps, default=0)
        self.checked += 1
        if newest < self._newest and by is not None:
            message = f"replica {by[0]} forgets the checkpoint of step {self._newest} without an order"
            self.fail(message, e, members=((by[0], by[1]),))
        self._newest = newest

    def on_rebuilt(self, e: Entry) -> None:
        self._newest = 0

    def on_head(self, e: Entry, head: HeadView) -> None:
        rollback = head.rollback
        if rollback is None:
            return
        self.checked += 1
        left = rollback["from_step"]
        reached = rollback["to_step"]
        end = self.world.chain.end.step
        if left != end:
            message = f"the rollback says that it leaves step {left}, but the job was at {end}"
            self.fail(message, e, round=head.round)
        if reached < self._newest and not (rollback.get("ordered") and head.by is None):
            message = f"the job goes back to step {reached}, despite a checkpoint of step {self._newest}"
            self.fail(message, e, round=head.round)
