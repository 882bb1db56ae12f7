"""Remembers the lines of a script at which long waits recur, so that they cost at most two restarts.

A *site* is a checksum of the stack at which a replica stalls (``Vitals.site``). The result that it has waited
for may be there after the restart, so only a stall that is left alone shows whether it was a hang. The third
one at a site therefore gets the full limit, and its outcome decides for the rest of the job:

    state    limit  leaves to  when
    -------  -----  ---------  ------------------------------------------------
    (none)   quick  ONCE       a stall there is ended early
    ONCE     quick  TWICE      so is one at another step
    TWICE    full   HEALTHY    a long stall there ends by itself
    HEALTHY  full   -
    HANGS    quick  TWICE      a retry gets past a long stall there

A stall that reaches the full limit leads to HANGS from all states but HEALTHY. Broken GPUs and networks all
hang where ranks wait for a device or a collective. There an early end counts only if its retry gets past the
same long wait, so that no number of such faults slows the end of the next.
"""

import enum
from dataclasses import dataclass, field
from typing import Final

from ftruntime.health.heartbeat import ON_HOST
from ftruntime.protocol.ids import Step

MAX_SITES: Final = 256  # the oldest is then forgotten


class SiteState(enum.Enum):
    ONCE = "once"
    TWICE = "twice"
    HEALTHY = "healthy"
    HANGS = "hangs"


@dataclass
class WaitSites:
    """Holds the ``states`` of the sites, and the step of the last stall that has counted."""

    states: dict[int, SiteState] = field(default_factory=dict)
    counted_step: Step = -1

    def may_recur(self, site: int) -> bool:
        return self.states.get(site) in (SiteState.TWICE, SiteState.HEALTHY)

    def ended_early(self, site: int, step: Step) -> None:
        if site & ON_HOST:
            self._count(site, step)

    def hung(self, site: int) -> None:
        if self.states.get(site) is not SiteState.HEALTHY:
            self._set(site, SiteState.HANGS)

    def passed(self, site: int, step: Step, is_retry: bool) -> None:
        """Take in that ``step`` was committed after a stall at ``site`` that outlasted the quick limit."""
        state = self.states.get(site)
        if state is SiteState.TWICE:
            self._set(site, SiteState.HEALTHY)
        elif is_retry and state is SiteState.HANGS:
            self._set(site, SiteState.TWICE)
        elif is_retry and not site & ON_HOST:
            self._count(site, step)

    def _count(self, site: int, step: Step) -> None:
        state = self.states.get(site)
        if state is None:
            self._set(site, SiteState.ONCE)
        elif state is SiteState.ONCE and step != self.counted_step:  # one outage stalls many replicas
            self._set(site, SiteState.TWICE)
        self.counted_step = step

    def _set(self, site: int, state: SiteState) -> None:
        self.states[site] = state
        if len(self.states) > MAX_SITES:
            del self.states[next(iter(self.states))]
