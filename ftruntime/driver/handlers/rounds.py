"""Carries out the device work of a round: the gradients, their norm after the all-reduce, and the update."""

import time
from bisect import bisect_right
from collections.abc import Callable
from functools import partial

from ftruntime.driver.device.gradients import GradientCallbacks
from ftruntime.driver.worker import Work
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol._bucket_order import shape_of
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ErrorClass, ErrorReport, passes_differ
from ftruntime.protocol.ids import Round
from ftruntime.protocol.plan import Plan
from ftruntime.protocol.task import Part, Task

from ._long_waits import LongWaits
from .bulk_pause import BulkPause
from .chunks import Chunks
from .driver_parts import DriverParts, Handlers
from .external_sums import ExternalSums


def _has_all_reduce(config: JobConfig) -> bool:
    return config.replicas * config.ranks_per_replica > 1


class Rounds:
    """Queues gradient computations and optimizer steps, and reports their progress to the protocol.

    external:  the back end that sums gradients between replicas, such as NCCL; None for the built-in ring
    """

    def __init__(self, parts: DriverParts, chunks: Chunks, external: ExternalSums | None) -> None:
        self._parts = parts
        self.on_all_reduce_wait: Callable[[float], object] = lambda seconds: None
        self._chunks = chunks
        self._external = external
        self._state = parts.device.state
        self._gradients = parts.device.gradients
        self._sums = parts.device.sums
        self._snapshots = parts.device.snapshots
        self._bulk_pause = BulkPause(parts.loop, self._pause_bulk, lambda: self._snapshots.serving)
        self._launched_s = self._step_s = 0.0
        self._finished_order: tuple[int, ...] | None = None  # of the previous work
        self._long_waits = LongWaits(parts)
        self.handlers: Handlers = {
            f.Launch: self.launch,
            f.Hold: self.hold,
            f.Measure: self.measure,
            f.Checksum: self.checksum,
            f.Recompute: self.recompute,
            f.Try: self.prove,
            f.KeepSums: self.keep_sums,
            f.FreeSums: self.free_sums,
            f.Apply: self.apply,
            f.Abort: self.abort,
            f.Drop: self.drop,
        }

    def launch(self, effect: f.Launch) -> None:
        """Start a round's gradient computation and all-reduce. If the gradients of a failed round are reused,
        report the buckets that are already complete."""
        plan = effect.plan
        config = self._parts.settings.config
        gradients = self._gradients
        self._bulk_pause.launched()
        self._launched_s = self._parts.loop.now()
        callbacks = GradientCallbacks(
            ready=self._buckets_ready,
            timed=self._timed if config.stragglers != "ignore" and not effect.kept else None,
            differs=partial(self._passes_differ, plan.base.step)
            if config.duplicates(plan.base.step)
            else None,
            attest=lambda result: self._parts.handle(e.Sketched(result, tried=False)),
            withdrawn=self._withdrawn if _has_all_reduce(config) else None,
        )
        reused = gradients.launch(plan, effect.task, effect.reuse, effect.kept, callbacks)
        self._open(plan, effect.task, zeros=False)
        if reused:
            if gradients.computed:
                self._parts.journal.reused(plan.round)
            self._tell_ready(plan.round, range(gradients.reported))

    def _buckets_ready(self, work: Work, buckets: range) -> None:
        if self._gradients.computed:
            for part in (*self._gradients.earlier_parts, work):
                self._parts.journal.computed(part)
            self._gradients.earlier_parts.clear()
            self._bulk_pause.computed()
            self._sums.prepare_vote(work)
            self._propose_order()
            self._step_s = time.monotonic() - work.began_s if work.began_s else 0.0
        self._tell_ready(work.round, buckets)
        share = self._parts.rank.member.shares.get(work.round)
        if share is not None and (ring := share.ring) is not None:
            summed = bisect_right(ring.geometry.finished_end, ring.finished_count)
            self._sums.measure_ahead(work.round, summed)

    def _propose_order(self) -> None:
        """Tell the leader in which order the buckets were finished, unless that varies from step to step.
        A plug-in may keep a state for each bucket, and so always gets them by number."""
        leader, config = self._parts.rank.leader, self._parts.settings.config
        if leader is None or config.replicas == 1 or config.ftar.sums not in ("ring", "ftar", "nccl"):
            return
        finished = self._gradients.finished_order
        order = () if list(finished) == sorted(finished) else finished
        if order != leader.bucket_order and self._finished_order in (None, order):
            self._parts.soon(e.BucketsOrdered(order))
        self._finished_order = order

    def _tell_ready(self, round: Round, buckets: range) -> None:
        """Queue a ``BucketReady`` event for each of ``buckets``. Queueing keeps the buckets in order (!).
        When a retry reuses a failed round's gradients, events of earlier buckets may still be queued, and an
        event delivered at once would overtake them."""
        for place in buckets:
            is_finite = self._gradients.is_finite(self._gradients.order[place])
            self._parts.soon(e.BucketReady(round, place, is_finite))

    def _withdrawn(self, work: Work) -> None:
        self._parts.soon(e.Withdrawn(work.round))

    def _timed(self, work: Work, finished_s: float) -> None:
        samples = sample_count(work.ranges)
        self._parts.handle(e.Computed(work.step, samples, finished_s - work.began_s, work.waited_s()))

    def _passes_differ(self, step: int, bucket: int) -> None:
        self._parts.handle(e.LocalError(ErrorReport(ErrorClass.LOCAL_FATAL, passes_differ(step, bucket))))

    def _pause_bulk(self, paused: bool) -> None:
        self._parts.links.pause_bulk(paused)
        self._snapshots.pause_serving(paused)

    def _open(self, plan: Plan, task: Task, zeros: bool) -> None:
        """Set up this rank's part in the round's all-reduce. With ``zeros``, it contributes only zeros."""
        shape = shape_of(self._parts.settings.config.ftar, plan, task.members)
        self._sums.note_order(plan)
        if self._external is None:
            self._sums.open(plan.round, shape, task.index, zeros)
            self._chunks.open(plan.round, shape.slots)
            return
        position = self._parts.settings.position
        connected = {member for member in plan.ring() if self._parts.links.up((member.replica, position))}
        wanted, opened = self._sums.open_external(plan, shape, zeros)
        self._external.sum(wanted._replace(patience_s=task.patience_s), connected, opened)

    def hold(self, effect: f.Hold) -> None:
        """Open a round at a catcher, which computes no gradients but keeps the sums to apply them later."""
        plan = effect.plan
        task = effect.task
        if task.part is Part.ZEROS:
            self._open(plan, task, zeros=True)
        else:
            assert task.tap is not None
            shape = shape_of(self._parts.settings.config.ftar, plan, task.members)
            self._sums.note_order(plan)
            self._sums.hold(plan.round, shape, plan.contributors.index(task.tap) % shape.members)

    def measure(self, effect: f.Measure) -> None:
        round = effect.round
        handle = self._parts.handle
        self._step_s = max(self._step_s, self._parts.loop.now() - self._launched_s)  # with the all-reduce
        waited_s = self._gradients.end_wait()
        if waited_s is not None and _has_all_reduce(self._parts.settings.config):
            self.on_all_reduce_wait(waited_s)
            self._long_waits.add(waited_s)
        self._sums.measure(round, lambda *found: handle(e.Measured(round, *found)))

    def checksum(self, effect: f.Checksum) -> None:
        """Checksum the round's base state, which does not change until the round is committed."""
        lineage = effect.lineage
        handle = self._parts.handle
        self._state.checksum(lambda *found: handle(e.Checksummed(lineage, *found)))

    def recompute(self, effect: f.Recompute) -> None:
        lineage = effect.plan.base.lineage
        handle = self._parts.handle
        self._gradients.recompute(
            effect.plan, (effect.samples,), lambda sums: handle(e.Recomputed(lineage, sums))
        )

    def prove(self, effect: f.Try) -> None:
        self._gradients.prove(effect, lambda result: self._parts.handle(e.Sketched(result, tried=True)))

    def keep_sums(self, effect: f.KeepSums) -> None:
        task = self._parts.rank.member.shares[effect.round].task
        self._sums.keep(effect.round, self._chunks.shape(task).finished_total)

    def free_sums(self, effect: f.FreeSums) -> None:
        del self._sums.kept[effect.round]

    def apply(self, effect: f.Apply) -> None:
        """Queue the optimizer step for the training thread, and journal it once it has run."""
        plan = effect.plan

        def changed() -> None:
            entry()
            if self._parts.rank.leader is not None and self._parts.me in plan.contributors:
                self._parts.handle(e.StepTimed(self._step_s))
            self._parts.handle(e.Applied(plan.round))

        base = (self._state.lineage, self._state.digest)
        # The journal reads the sums first, because the update may overwrite them.
        entry = self._parts.journal.applied(plan, effect.scalars, base, self._sums.sums_of(plan.round))
        self._sums.apply(plan, effect.scalars, changed)
        if not effect.keep:
            self._chunks.close(plan.round)

    def abort(self, effect: f.Abort) -> None:
        self._parts.links.withdraw(effect.round)
        if self._external is not None:
            self._external.give_up(effect.round)

    def drop(self, effect: f.Drop) -> None:
        if self._sums.drop(effect.round):
            self._parts.journal.dropped(effect.round)
        self._chunks.close(effect.round)
