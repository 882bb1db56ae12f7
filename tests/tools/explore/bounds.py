"""How far an exploration goes: the size of the job, where it starts, and how many faults it may have."""

from typing import Literal, TypeAlias

import msgspec

from ftruntime.protocol.config import CatchUp, Ftar, JobConfig, Timeouts, check
from ftruntime.protocol.shrink import ShrunkLayout

Start: TypeAlias = Literal[
    "training", "returning", "lagging", "cut", "abandoned", "succeeded", "restoring", "ending", "unsaved"
]


class Bounds(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits an exploration, which tries every order of events for this job and this budget of faults.

    start:         the name of the state in which the exploration begins, see ``starts.py``
    rounds:        how many rounds may open after the first. A state past that is checked, but not expanded
    crashes:       processes that die (all ranks of a replica), at any moment
    restarts:      dead replicas that are started again
    lost_answers:  requests that the store carries out without an answer arriving
    timers:        timers that fire while other events are still possible, causing spurious time-outs or early
                   closes. A timer that fires when nothing else can happen is not counted
    closes:        times that a round is closed early without any failure, in addition to ``timers``. With
                   several buckets, a rank may instead withdraw those that it has sent
    lapses:        times that a live replica's lease ends, as when it is cut off from the store for too long;
                   it may take its lease again at any time
    partitions:    times that two replicas lose all connections to each other; nothing passes between them
                   until the partition heals, which may happen at any moment
    zombies:       times that a replica is started again though its old process runs on
    losses:        times that the store restarts empty
    older:         in such a restart, the store may instead lose only its newest heads, up to this many
    checkpoint_every:  steps between checkpoints; 0: none are written
    blind:         how many replicas (the last ones) cannot read checkpoints. If all, the job must wait,
                   and liveness is not checked
    buckets:       the number of gradient buckets. With two, a rank may have only half of a round's sums
    batch:         ``constant``: survivors share the two microbatches of a replica that is missing
    served_rounds: the number of rounds whose applied sums are kept for a catcher that lacks them
    shrinks:       times that the last replica loses a GPU and restarts without it. The GPU is back at any
                   moment after that restart, and the replica grows
    stops:         times that a rank trains no more, as after an exception. Its replica exits when it is
                   dismissed, and a checkpoint that it has left unlisted may be adopted at any later moment
    pace:          ``quickest-first`` tries every order only among events of one kind of duration
                   (``job.Duration``), and faults at any moment. Then an exploration can span many rounds
    turns:         with 1, leaders compare their update settings and one of them commits, as in a real job.
                   With 0, any leader commits as soon as it can, which covers a superset of the orders
    sums:          ``ftar``: the all-reduce runs beside the protocol, as on GPUs
    max_states:    give up (the report says so) beyond this many states. A search of every order may have as
                   many with a launcher, and then without one
    liveness_every:  liveness is checked from every state that is idle until a timer fires, and from
                   every n-th other state; 0 means from none of the others
    """

    replicas: int = 2
    ranks: int = 1
    min_replicas: int = 1
    mode: Literal["tap", "zeros"] = "tap"
    start: Start = "training"
    rounds: int = 0
    crashes: int = 1
    restarts: int = 0
    lost_answers: int = 1
    timers: int = 1
    closes: int = 0
    lapses: int = 0
    partitions: int = 0
    zombies: int = 0
    losses: int = 0
    older: int = 0
    checkpoint_every: int = 0
    buckets: int = 1
    batch: Literal["elastic", "constant"] = "elastic"
    served_rounds: int = 0
    shrinks: int = 0
    pace: Literal["any", "quickest-first"] = "any"
    max_states: int = 1_000_000
    liveness_every: int = 1000
    blind: int = 0
    turns: int = 0
    sums: Literal["ring", "ftar"] = "ring"
    stops: int = 0

    @property
    def until(self) -> int:
        """The job's last step, or 0 if it has no end."""
        return int(self.start in ("ending", "unsaved"))

    def shrunk(self) -> ShrunkLayout:
        """Return the layout of a replica that has lost its last GPU.

        In a real job, the remaining processes share the replica's positions. The model checker still runs
        each position separately, which covers every order of events that those processes could produce.
        """
        return ShrunkLayout(missing=(self.ranks - 1,), speed=0.5)

    def config(self) -> JobConfig:
        """Return a minimal job configuration for these bounds: one chunk per gradient bucket, no all-reduced
        scalars, and a short wait before a rollback."""
        return check(
            JobConfig(
                replicas=self.replicas,
                ranks_per_replica=self.ranks,
                min_replicas=self.min_replicas,
                fan_out=2,
                streams=self.replicas,
                samples_per_step=2 if self.batch == "constant" or self.shrinks else 1,
                batch=self.batch,
                served_rounds=self.served_rounds,
                scalars=0,
                commit_wait=JobConfig().commit_wait if self.turns else 0.0,
                max_stream_lag=1 if self.start == "lagging" else JobConfig().max_stream_lag,
                checkpoint_every=self.checkpoint_every or 2 * (self.start == "restoring"),
                save_last={"ending": True, "unsaved": False}.get(self.start),
                trail=self.older > 0,  # trails make almost all states distinct
                timeouts=Timeouts(rollback_grace=Timeouts().poll),
                ftar=Ftar(buckets=(16,) * self.buckets, chunk_bytes=1 << 20, slots=2, sums=self.sums),
                catch_up=CatchUp(mode=self.mode, ranges=1),
            )
        )
