"""What a rank's device does in a round: gradients, sums, the optimizer's step."""

from __future__ import annotations

from functools import partial
from typing import Any

from ftruntime.driver.worker import Work
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.errors import ErrorClass, ErrorReport, passes_differ
from ftruntime.protocol.ids import Round
from ftruntime.protocol.task import Part, Task

from .bulk_pause import BulkPause
from .chunks import Chunks
from .driver_parts import Acts, DriverParts
from .external_sums import ExternalSums


class Rounds:
    """Queues computation and updates for the training thread, and reports progress to the protocol.

    sums:  the external all-reduce; None: the protocol's ring sums, through ``chunks``
    """

    def __init__(self, rig: DriverParts, chunks: Chunks, sums: ExternalSums | None) -> None:
        self._rig, self._chunks, self._sums = rig, chunks, sums
        self._bulk_pause = BulkPause(rig.loop, self._pause_bulk, lambda: rig.host.resources()["frozen"] > 0)
        rig.host.reads_in_place = rig.settings.config.ftar.sums == "ftar"
        self.acts: Acts = {
            f.Launch: self.launch,
            f.Hold: self.hold,
            f.Measure: self.measure,
            f.Checksum: self.checksum,
            f.Recompute: self.recompute,
            f.KeepSums: self.keep_sums,
            f.FreeSums: self.free_sums,
            f.Apply: self.apply,
            f.Abort: self.abort,
            f.Drop: self.drop,
        }

    def launch(self, effect: f.Launch) -> None:
        """Queue work for the training thread, open the round, and report gradients that are reused."""
        plan, task, host = effect.plan, effect.task, self._rig.host
        self._bulk_pause.launched()
        timed = self._rig.settings.config.stragglers != "ignore" and not effect.kept
        ready = partial(self._bucket_timed, set()) if timed else self._bucket_computed
        step = plan.base.step
        differs = partial(self._passes_differ, step) if self._rig.settings.config.duplicates(step) else None
        reused = host.launch(plan, task, effect.reuse, ready, effect.kept, differs)
        if self._sums is None:
            self._open(plan.round, task, zeros=False)
        else:
            links, position = self._rig.links, self._rig.settings.position
            here = {member for member in plan.ring() if links.up((member.replica, position))}
            shape = self._chunks.shape(task)
            summing = host.open_external(plan, shape, self._sums.sum_buffers(shape.buckets))
            self._sums.sum(summing._replace(patience_s=task.patience_s), here)
        if reused:
            if host.computed:
                self._rig.books.reused(plan.round)
            for bucket in range(host.reported):
                self._rig.soon(e.BucketReady(plan.round, bucket, host.is_finite(bucket)))

    def _pause_bulk(self, paused: bool) -> None:
        self._rig.links.pause_bulk(paused)
        self._rig.host.pause_serving(paused)

    def _passes_differ(self, step: int, bucket: int) -> None:
        """From the training thread."""
        error = e.LocalError(ErrorReport(ErrorClass.LOCAL_FATAL, passes_differ(step, bucket)))
        self._rig.loop.call(lambda: self._rig.handle(error))

    def _bucket_timed(self, done: set[int], work: Work, bucket: int, event: Any) -> None:
        """As ``_bucket_computed``. The last bucket also reports the total compute time."""
        done.add(bucket)
        if len(done) == len(work.grads):
            samples, handle = sample_count(work.ranges), self._rig.handle
            self._rig.host.time_of(
                event,
                lambda at_s: handle(e.Computed(work.step, samples, at_s - work.began_s, work.waited_s())),
            )
        self._bucket_computed(work, bucket, event)

    def _bucket_computed(self, work: Work, bucket: int, event: Any) -> None:
        """From the training thread: a gradient is ready, or will be after ``event``."""
        self._rig.host.examine(work, bucket, event, lambda: self._bucket_ready(work, bucket, event))

    def _bucket_ready(self, work: Work, bucket: int, event: Any) -> None:
        fresh = self._rig.host.bucket_ready(work, bucket, event)
        if fresh and self._rig.host.computed:
            for part in (*self._rig.host.earlier_parts, work):
                self._rig.books.computed(part)
            self._rig.host.earlier_parts.clear()
            self._bulk_pause.computed()
        for ready in fresh:  # queued, so that they follow the pending reports of reused buckets (!)
            self._rig.soon(e.BucketReady(work.round, ready, self._rig.host.is_finite(ready)))

    def _open(self, round: Round, task: Task, zeros: bool) -> None:
        shape = self._chunks.shape(task)
        self._rig.host.open(round, shape, task.index, zeros)
        self._chunks.open(round, shape.slots)

    def hold(self, effect: f.Hold) -> None:
        """Memory for the sums of a round that this rank catches up by."""
        plan, task = effect.plan, effect.task
        if task.part is Part.ZEROS:
            self._open(plan.round, task, zeros=True)
        else:
            assert task.tap is not None
            shape = self._chunks.shape(task)
            self._rig.host.hold(plan.round, shape, plan.contributors.index(task.tap) % shape.members)

    def measure(self, effect: f.Measure) -> None:
        round, handle = effect.round, self._rig.handle
        self._rig.host.measure(round, lambda *found: handle(e.Measured(round, *found)))

    def checksum(self, effect: f.Checksum) -> None:
        """Checksum the round's base state, which does not change until the round is committed."""
        lineage, handle = effect.lineage, self._rig.handle
        self._rig.host.sum_up(lambda *found: handle(e.Checksummed(lineage, *found)))

    def recompute(self, effect: f.Recompute) -> None:
        lineage, handle = effect.plan.base.lineage, self._rig.handle
        self._rig.host.recompute(
            effect.plan, (effect.samples,), lambda sums: handle(e.Recomputed(lineage, sums))
        )

    def keep_sums(self, effect: f.KeepSums) -> None:
        task = self._rig.rank.member.shares[effect.round].task
        self._rig.host.keep_sums(effect.round, self._chunks.shape(task).finished_total)

    def free_sums(self, effect: f.FreeSums) -> None:
        del self._rig.host.kept_sums[effect.round]

    def apply(self, effect: f.Apply) -> None:
        """The optimizer step, on the training thread; the journal records what the device did."""
        plan, host = effect.plan, self._rig.host

        def changed() -> None:
            entry()
            self._rig.handle(e.Applied(plan.round))

        base = (host.lineage, host.digest)
        sums = host.apply(plan, effect.scalars, changed)
        entry = self._rig.books.applied(plan, effect.scalars, base, sums)
        if not effect.keep:
            self._chunks.close(plan.round)

    def abort(self, effect: f.Abort) -> None:
        self._rig.links.withdraw(effect.round)
        if self._sums is not None:
            self._sums.give_up(effect.round)

    def drop(self, effect: f.Drop) -> None:
        if self._rig.host.drop(effect.round):
            self._rig.books.dropped(effect.round)
        self._chunks.close(effect.round)
