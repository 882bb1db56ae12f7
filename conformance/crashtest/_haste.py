"""Shortens the waits of a property test's example, whose job would mostly sit out timeouts and outages.

The Trainer's timeouts and the long faults shrink by one factor, so each fault outlasts the same timeouts.
Only a pass counts. An example that fails runs again as it was drawn, and that gives the verdict.
"""

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from faultinject import kind_of
from faultinject.live.effects import NETWORK_KINDS, STORE_KINDS

from .run import Run

MOST_HASTE: Final = 0.125
CHUNK_SHARE: Final = 0.5  # of the time of a whole baseline run; a peer may stall for so long
BRIEF_S: Final = 1.0  # No fault is shortened below this, or it might end before it meets anything.
# The fields whose seconds a job must wait out. A slow source only has to last until a replica is back.
WAITS: Final = {
    **dict.fromkeys((*NETWORK_KINDS, *STORE_KINDS, "pause", "disk_full"), ("duration",)),
    "disk_slow": ("duration", "seconds"),
}


def haste_for(faults: Sequence[Any], baseline: Run, chunk_s: float) -> float:
    """Return the factor for a job with these ``faults`` and this ``timeouts.chunk``. It is 1 if they cause
    no wait, or if the ``baseline`` run was so slow that the job needs its timeouts."""
    waits = hastened(faults, MOST_HASTE) != tuple(faults) or any(kind_of(each) == "hang" for each in faults)
    needed = CHUNK_SHARE * baseline.submissions[-1].seconds / chunk_s
    return min(1.0, max(MOST_HASTE, needed)) if waits else 1.0


def hastened(faults: Sequence[Any], haste: float) -> tuple[Any, ...]:
    def shortened(fault: Any) -> Any:
        waits = {name: getattr(fault, name, 0.0) for name in WAITS.get(kind_of(fault), ())}
        return replace(fault, **{name: max(BRIEF_S, haste * s) for name, s in waits.items() if s > BRIEF_S})

    return tuple(map(shortened, faults))
