"""Makes a state transfer last several steps, as that of a large state on GPUs does.

A test's state arrives within one step. The recovering replica would then never hold the reduced gradients of
several steps, and the code that replays them would not run.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ftruntime.driver import Driver
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import fetch
from ftruntime.protocol import messages as m
from ftruntime.protocol.head import Head
from ftruntime.protocol.plan import Catcher

LAG_STEPS: Final = 2  # that are committed during the transfer; the replica replays one more
POLL_S: Final = 0.02


class SlowFetch:
    """Holds back the requests of the leader ``driver`` for a state, while the others train ``LAG_STEPS``.

    is_slow:     says whether that applies to a recovering replica
    has_lagged:  whether this replica's transfer has lasted so long
    """

    def __init__(self, driver: Driver, is_slow: Callable[[Catcher], bool]) -> None:
        self._driver = driver
        self._is_slow = is_slow
        self._held: list[Callable[[], object]] = []
        self._step = 0  # of the job
        self.has_lagged = False

    def lags(self, head: Head, catcher: Catcher | None) -> bool:
        """Return whether the transfer to ``catcher`` is to outlast the open round of ``head``."""
        if not (catcher and catcher.fetch and catcher.donors and head.plan.contributors):
            return False
        config = self._driver.config
        # A replica that cannot hold so many steps would fetch a newer state for ever.
        steps = min(LAG_STEPS, config.catch_up.held_steps(sum(config.ftar.buckets)) - 1)
        return head.plan.base.step < catcher.fetch.step + steps and self._is_slow(catcher)

    def holds(self, item: f.Effect | e.Event, go_on: Callable[[], object]) -> bool:
        """Return whether ``item`` must wait. ``go_on`` is then called later."""
        is_request = isinstance(item, f.Send) and isinstance(item.message, m.RangeRequest)
        # The sources would be blamed for the requests that they have not got.
        is_timer = isinstance(item, e.TimerFired) and item.name == fetch.TIMER
        if not ((is_request or is_timer) and (self._held or self._must_wait())):
            return False
        if not self._held:
            self._driver.loop.after(POLL_S, self._release)
        self._held.append(go_on)
        return True

    def _must_wait(self) -> bool:
        leader = self._driver.rank.leader
        if leader is None or (head := leader.session.client.head) is None:
            return False
        self._step = head.end.step
        return self.lags(head, head.plan.catcher(self._driver.rank.member.me))

    def _release(self) -> None:
        if self._must_wait():
            self._driver.loop.after(POLL_S, self._release)
            return
        target = self._driver.rank.member.staging
        self.has_lagged = target is not None and self._step >= target.step + LAG_STEPS
        held, self._held = self._held, []
        for go_on in held:
            go_on()
