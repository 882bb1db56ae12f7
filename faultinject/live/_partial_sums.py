"""Lets a fault at the point ``ring.ack`` strike when a step's first bucket is reduced, and its last is not.

A small model's buckets are all ready at once, and FTAR acknowledges chunks where no driver sees it. A fault
would then come before all of the all-reduce or after it, and the retry of a half-reduced step would not run.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ftruntime.driver import Driver, Work

from .injector import Injector

POINT: Final = "ring.ack"
POLL_S: Final = 0.1
UNSEEN_POLLS: Final = 10  # for a back end that does not show its progress, such as NCCL


class PartialSums:
    """Keeps the last bucket of ``driver`` from the all-reduce, until such a fault has struck."""

    def __init__(self, driver: Driver, injector: Injector) -> None:
        self._driver = driver
        self._injector = injector
        self._gradients = driver.device.gradients
        is_wanted = any(fault.point == POINT for fault in injector.faults.values())
        self.is_on = is_wanted and len(driver.config.ftar.buckets) > 1
        if self.is_on:
            vars(self._gradients)["_report_in_order"] = partial(
                self._report, self._gradients._report_in_order
            )

    def _report(
        self, report: Callable[..., None], callbacks: Any, work: Work, bucket: int, event: Any
    ) -> None:
        go_on = partial(report, callbacks, work, bucket, event)
        has_peers = work.plan is not None and len(work.plan.ring()) > 1
        if has_peers and bucket == self._gradients.order[-1] and any(self._injector.due(POINT, work.step)):
            self._driver.loop.after(POLL_S, partial(self._wait, work, go_on, 1))
        else:
            go_on()

    def _wait(self, work: Work, go_on: Callable[[], None], polls: int) -> None:
        share = self._driver.rank.member.shares.get(work.round)
        if share is not None and work is self._gradients.work:  # or else the round has failed
            if not (self._gradients.reported and self._has_first_sum(share.ring, polls)):
                self._driver.loop.after(POLL_S, partial(self._wait, work, go_on, polls + 1))
                return
            self._injector.reached(POINT, work.step)
        go_on()

    def _has_first_sum(self, ring: Any, polls: int) -> bool:
        if ring is not None:
            return bool(ring.finished_count >= ring.geometry.finished_end[0])
        chooser: Any = self._driver.sums and self._driver.sums._back_end
        if getattr(chooser, "path", "") != "ftar":
            return polls >= UNSEEN_POLLS
        engine = chooser._back_ends["ftar"].engine
        return bool(engine._open and engine.complete_up_to(0))
