"""Moves a replica's iterable data or custom sampler to its next samples, without holding up a round.

A seek that takes longer than ``PATIENCE_S`` pauses the replica, as ``job.pause()`` does: no timeout ends it,
and the other replicas train on. They wait only if a constant batch would make them seek too, or if this
replica reads too slowly to ever catch up with them. Such a constant batch also waits for ``job.pause()``,
because taking over the replica's shards could cost more than the whole pause.
"""

import enum
import math
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import psutil

from ftruntime.driver import Driver, Work
from ftruntime.driver.worker import Purpose
from ftruntime.health.limits import hang_seconds
from ftruntime.observe import inform
from ftruntime.protocol.events import Reading
from ftruntime.protocol.head import Head
from ftruntime.protocol.ledger import Ledger, SampleRange
from ftruntime.protocol.plan import beginning
from ftruntime.train.feeds.indexed import IndexedFeed
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.model.replica_collectives import largest, of_first_rank

PATIENCE_S: Final = 2.0
SLICE_S: Final = 0.25  # ranks meet so often during a seek, so that no collective times out
CHASES: Final = 3  # pauses in a row after which the job waits for the replica
BUSY_SHARE: Final = 0.1  # of a core; a loader that uses more counts as working, even without a batch
BUSY_LIMITS: Final = 12  # for so many times FTHSDP_HANG_SECONDS


class _Progress(enum.IntEnum):
    ARRIVED = 0
    SEEKING = 1
    NEEDLESS = 2


class Seeker:
    """Seeks in ``feed`` for the work of a process's ``drivers``. All ranks of a replica use it together."""

    def __init__(self, feed: IteratedFeed | IndexedFeed, drivers: Sequence[Driver]) -> None:
        self._feed = feed
        self._drivers = drivers  # several in a replica that has lost GPUs
        self._driver = driver = drivers[0]
        self.is_needed = driver.config.batch == "constant" and not feed.has_one_reader
        self._reading = Reading(None)
        self._pauses = 0
        self._moved_s = 0.0

    def works(self, works: Iterator[Work]) -> Iterator[Work]:
        """Yield each of ``works`` once its batches can be read at once."""
        self._report(None if self._feed.has_one_reader else ())
        self._approach()
        for work in works:
            ledger = None if work.plan is None else work.plan.base.ledger
            if work.purpose is Purpose.RECOMPUTATION:
                pass  # it gets the warm-up's batches
            elif self._feed.is_near(work.ranges, ledger):
                self._pauses = 0
            else:
                with self._paused_if_slow():
                    self._seek(work.ranges, ledger)
                work.began_s = time.monotonic()  # it has not computed slowly
            if work.plan is not None and not (self.is_needed or self._feed.has_one_reader):
                assert isinstance(self._feed, IteratedFeed)
                arrived = self._feed.follow_lagging(work.plan).items()
                self._report(tuple(stream for stream, has in arrived if not largest(not has)))
            yield work

    def _approach(self) -> None:
        """Follow the job's ledger for as long as the distance shrinks. No plan counts on the replica yet,
        since it is not ready before this thread takes the driver's first task."""
        while not self._driver.rank.member.me.incarnation:
            self._note_progress()  # the driver limits the wait for the store
            time.sleep(0.01)
        last_s, gains = math.inf, True
        with self._paused_if_slow():
            while ledger := of_first_rank(
                self._next_ledger(head) if gains and (head := self._head()) else ()
            ):
                began_s = time.monotonic()
                self._seek(self._feed.own_ranges(ledger), ledger, is_optional=True)
                took_s = time.monotonic() - began_s
                last_s, gains = took_s, SLICE_S < took_s < last_s

    def _next_ledger(self, head: Head) -> Ledger:
        """A job whose replicas have all restarted will roll back, and a sampler that has gone past that place
        may have to list all earlier epochs again."""
        trained = head.end.contributors
        if self._feed.has_one_reader and trained and not any(map(head.current, trained)):
            return (head.checkpoints[-1] if head.checkpoints else beginning(self._driver.config)).ledger
        return head.plan.base.ledger

    def _head(self) -> Head | None:
        """Return the job's head at the leader, unless the job has finished."""
        leader = self._driver.rank.leader
        head = None if leader is None else leader.session.client.head
        return None if head is None or head.finished else head

    def _seek(self, ranges: Sequence[SampleRange], ledger: Ledger | None, is_optional: bool = False) -> None:
        feed = self._feed
        while self._run(feed.seek(ranges, ledger), is_optional):
            if not (isinstance(feed, IteratedFeed) and feed.must_read_again()):
                return

    def _run(self, seek: Iterator[None], is_optional: bool) -> bool:
        """Return whether all ranks have arrived."""
        watchdogs = [driver.watchdog for driver in self._drivers]
        progress: int = _Progress.SEEKING
        while progress == _Progress.SEEKING:
            self._moved_s = time.monotonic()
            progress = int(any(time.monotonic() > self._moved_s + SLICE_S for _ in seek))
            if is_optional and self._driver.rank.leader is not None and self._head() is None:
                progress = _Progress.NEEDLESS
            was_paused = watchdogs[0].paused
            for watchdog in watchdogs:
                watchdog.paused = True  # a rank that hangs has its own watchdog
            progress = largest(progress)
            for watchdog in watchdogs:
                watchdog.paused = was_paused
            self._note_progress()
        return progress == _Progress.ARRIVED

    def _note_progress(self) -> None:
        for driver in self._drivers:
            driver.watchdog.note_progress()

    @contextmanager
    def _paused_if_slow(self) -> Iterator[None]:
        ended = threading.Event()
        watcher = threading.Thread(target=self._watch, args=(ended,), name="ft-seek", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            ended.set()
            watcher.join()

    def _watch(self, ended: threading.Event) -> None:
        """Pause the replica from a thread, since one call of the loader may take long: ``load_state_dict``
        often skips through a file."""
        if ended.wait(PATIENCE_S):
            return
        driver = self._driver
        self._pauses += 1
        awaited = self.is_needed or self._pauses > CHASES
        self._report(self._reading.readers, awaited)
        for one in self._drivers:
            one.watchdog.is_seeking = True
            one.pause(True)
        if driver.rank.leader is not None:
            others = "steps may wait for these samples" if awaited else "other replicas do not wait"
            inform(f"replica {driver.address[0]} seeks its position in the data; {others}")
        used_s = _cpu_seconds()
        while not ended.wait(PATIENCE_S):
            before_s, used_s = used_s, _cpu_seconds()
            is_overdue = time.monotonic() - self._moved_s > BUSY_LIMITS * hang_seconds()
            if used_s - before_s > BUSY_SHARE * PATIENCE_S and not is_overdue:
                self._note_progress()
        for one in self._drivers:
            one.pause(False)
            one.watchdog.is_seeking = False
        self._report(self._reading.readers)

    def _report(self, readers: tuple[int, ...] | None, awaited: bool = False) -> None:
        if (event := Reading(readers, awaited or self.is_needed)) != self._reading:
            self._reading = event
            for driver in self._drivers:
                driver.loop.call(partial(driver.handle, event))


def _cpu_seconds() -> float:
    """Return the CPU time of this process and of its loaders' workers."""
    with suppress(psutil.Error):
        return time.process_time() + sum(child.cpu_times().user for child in psutil.Process().children(True))
    return time.process_time()
