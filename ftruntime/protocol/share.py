"""Tracks one rank's progress in one round: whether it has the summed gradients, and how it has voted. The
leader *seals* a round when it begins to abort it.

state     event                                    next      what the member does
--------  ---------------------------------------  --------  -------------------------------------
WORKING   every bucket is reduced or held here     WHOLE     measures the scalars of the vote
WORKING   the ring failed, the tap broke           WORKING   votes no, once; what arrives counts
WORKING   the leader seals the round               SEALED    answers: a bucket is missing (final)
WHOLE     measured, and the right neighbour has    VOTED     votes yes, also after a no
          acknowledged every chunk
WHOLE     the leader seals the round, measured     WHOLE     answers: every bucket is here
VOTED     apply                                    APPLIED   serves neighbours that lack chunks
any       drop                                     -         frees the buffers
"""

import enum
from typing import Any

from .effects import Effect
from .external_sum import ExternalSum
from .external_sum import ExternalSumState as Sum
from .messages import Scalars
from .plan import Plan
from .ring import Ring
from .tap import TapSink, TapSource
from .task import Task


class ShareState(enum.IntEnum):
    WORKING = 1
    WHOLE = 2
    VOTED = 3
    SEALED = 4
    APPLIED = 5


MOVES: dict[ShareState, frozenset[ShareState]] = {
    ShareState.WORKING: frozenset({ShareState.WHOLE, ShareState.SEALED}),
    ShareState.WHOLE: frozenset({ShareState.VOTED, ShareState.APPLIED}),
    ShareState.VOTED: frozenset({ShareState.APPLIED}),
    ShareState.SEALED: frozenset(),
    ShareState.APPLIED: frozenset(),
}


class Share:
    """Tracks one rank's progress in one round. The summed gradients come from its ``ring``, from an
    ``external`` all-reduce, or at a catcher from a ``sink``. ``source`` forwards them to catchers.

    scalars:   the numbers that its vote carries, from ``Measured``; None until then
    said_no:   a no was sent up; a later yes overwrites it
    sealing:   the leader is aborting the round and waits for this rank's reply
    spoilt:    this rank's gradient is not finite or was withdrawn, and is not summed
    whole_at:  when the ring had every chunk; 0 unless links are timed
    """

    __slots__ = (
        "computed",
        "external",
        "overdue",
        "plan",
        "ring",
        "said_no",
        "scalars",
        "sealing",
        "sink",
        "source",
        "spoilt",
        "state",
        "task",
        "whole_at",
    )

    def __init__(
        self,
        plan: Plan,
        task: Task,
        ring: Ring | None,
        sink: TapSink | None,
        source: TapSource | None,
        external: ExternalSum | None = None,
    ) -> None:
        self.computed = False  # the rank's last bucket is ready; a ring counts them itself
        # A chunk timeout has passed. An external sum does not tell, and a ring of one has none.
        self.overdue = ring is None or task.members == 1
        self.plan, self.task = plan, task
        self.ring, self.sink, self.source, self.external = ring, sink, source, external
        self.state = ShareState.WORKING
        self.scalars: Scalars | None = None
        self.said_no = self.sealing = self.spoilt = False
        self.whole_at = 0.0

    def image(self) -> tuple[object, ...]:
        """Return a snapshot of this rank's progress in the round, without the ring and the scalars' values.

        Two ranks at equivalent places in the tree behave alike if they have equal snapshots, and their rings
        have equal snapshots too.
        """
        source = None if self.source is None else self.source.image()
        return (
            self.state,
            self.said_no,
            self.sealing,
            self.spoilt,
            self.scalars is not None,
            source,
            self.whole_at,
        )

    def become(self, image: tuple[Any, ...]) -> None:
        """Copy an equivalent rank's progress from its snapshot ``image``, except the gradient statistics."""
        self.state, self.said_no, self.sealing, self.spoilt, _, source, self.whole_at = image
        if self.source is not None:
            self.source.become(source)

    @property
    def has_everything(self) -> bool:
        """Whether this rank has the sums of every bucket."""
        if self.ring is not None:
            return self.ring.complete
        if self.external is not None:
            return self.external.complete
        return self.sink is not None and self.sink.complete

    @property
    def finished_count(self) -> int:
        """The number of summed chunks that can be forwarded to learners."""
        if self.ring is not None:
            return self.ring.finished_count
        return self.external.finished_count if self.external is not None else 0

    @property
    def acknowledged(self) -> bool:
        """Whether another member has every chunk too, which a yes vote requires (!)."""
        if self.external is not None:
            return self.external.state is Sum.FINISHED
        return self.ring is None or self.ring.finished

    @property
    def served(self) -> bool:
        """Whether no neighbour needs any more chunks from this rank."""
        return self.external is not None or self.acknowledged

    def lacks(self, out: list[Effect]) -> bool:
        """Stop accepting chunks, and return whether a bucket is missing for good. An external all-reduce that
        is still running may yet succeed."""
        if self.external is not None:
            self.external.leave(out)
            return self.external.state is Sum.FAILED
        return self.ring is not None and not self.ring.seal()

    def move(self, state: ShareState) -> None:
        assert state in MOVES[self.state], f"round {self.plan.round}: {self.state.name} to {state.name}"
        self.state = state
