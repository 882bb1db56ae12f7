"""Finds slow ranks in a one-replica job by sampling the training thread's stack (``observe/slow_ranks``)."""

import random
from collections.abc import Callable
from typing import Final

from ftruntime.driver.watchdog import Watchdog
from ftruntime.driver.worker import Worker
from ftruntime.observe.activity import communicates, place_of, waits_for_device
from ftruntime.observe.report import host_name
from ftruntime.observe.slow_ranks import WorkloadMeter, describe_slow, slow_ranks
from ftruntime.protocol.effects import Note
from ftruntime.protocol.ids import Position

from .driver_parts import DriverParts
from .holdups import Holdups

SAMPLE_S: Final = 0.25


class SlowRankReports:
    """Finds a replica's slow ranks, on the control thread. The leader calls ``note`` whenever the set of slow
    ranks changes.
    """

    def __init__(
        self, parts: DriverParts, holdups: Holdups, watchdog: Watchdog, note: Callable[[Note], object]
    ) -> None:
        self._parts = parts
        self._holdups = holdups
        self._watchdog = watchdog
        self._note = note
        self._meter = WorkloadMeter(parts.settings.position, host_name())
        self._random = random.Random()  # the shared generator is the script's
        self._candidates: list[Position] = []
        self._named: list[Position] = []
        parts.loop.after(SAMPLE_S, self._sample)

    def _sample(self) -> None:
        loop = self._parts.loop
        # At even intervals, the samples could all fall into one part of the step.
        loop.after(self._random.uniform(0, 2 * SAMPLE_S), self._sample)
        frame = self._watchdog.frame("training")
        if frame is None or self._watchdog.paused:
            self._meter.restart()
            return
        waits = frame.f_code is Worker.next.__code__ or communicates(frame) or waits_for_device(frame)
        self._meter.add("" if waits else place_of(frame), self._parts.device.state.step, loop.now())
        if self._meter.workload is not self._holdups.workload:
            self._holdups.workload = self._meter.workload
            if self._parts.rank.leader is not None:
                self._judge()

    def _judge(self) -> None:
        """Report slow ranks once two time windows in a row agree on them, so one long step is ignored."""
        slow = slow_ranks(self._holdups.busiest, self._parts.settings.config.slow_seconds)
        positions = [one.position for one in slow]
        if positions == self._candidates and positions != self._named:
            if slow:
                self._note(Note("slow", 0, describe_slow(slow)))
            else:
                self._note(Note("keeps-pace", 0, f"rank {self._named[0]} is no straggler any more"))
            self._named = positions
        self._candidates = positions
