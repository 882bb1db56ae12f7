"""Adds a long outage to some fuzzing cases, with a short fault during that outage.

The outage outlasts the *bound on progress*, the time within which a job that can train must do so. Only such
an outage exposes a job that waits for its end although it could train.
"""

from random import Random
from typing import Final

import msgspec

from ..shape import JobShape
from ..vocabulary import AnyFault
from .draw import PARTING, fault_of_kind
from .promised import is_promised

LONG_S: Final = (1200.0, 3000.0)  # the bound on progress is 900 to 1,200 s, depending on the timeouts
LENGTHENED: Final = 0.08  # the chance that a fault of the case becomes long
ADDED: Final = 0.06  # the chance that a long stall and a short fault are added
# These leave a replica alive and leased, so that only the protocol can leave it out.
STALLS: Final = ("loader_stuck", "loader_stuck", "partition", "link_flap")


def with_long_outage(
    r: Random, faults: tuple[AnyFault, ...], shape: JobShape, step_seconds: float
) -> tuple[AnyFault, ...]:
    """Return ``faults``, sometimes changed to include an outage that outlasts the bound on progress.

    There are two possible changes. One lengthens an existing fault. The other keeps only the first fault, and
    adds a long fault and a short one. A change is dropped if the job is not guaranteed to survive it.
    """
    chance = r.random()
    lasting = [i for i, fault in enumerate(faults) if getattr(fault, "duration", None)]
    changed = faults
    if chance < LENGTHENED and lasting:
        i = r.choice(lasting)
        changed = (*faults[:i], _long(r, faults[i]), *faults[i + 1 :])
    elif LENGTHENED <= chance < LENGTHENED + ADDED:
        at = round(r.uniform(0.0, 60.0), 1)
        stall = _at(fault_of_kind(r, r.choice(STALLS), shape, 60.0, step_seconds), at)
        short = fault_of_kind(r, r.choice(PARTING), shape, 60.0, step_seconds)
        changed = (*faults[:1], _long(r, stall), _at(short, round(at + r.uniform(0.0, 4 * step_seconds), 1)))
    return changed if is_promised(changed, shape) else faults


def _long(r: Random, fault: AnyFault) -> AnyFault:
    return msgspec.structs.replace(fault, duration=round(r.uniform(*LONG_S), 1))


def _at(fault: AnyFault, at: float) -> AnyFault:
    return msgspec.structs.replace(fault, at=at, step=None, phase=None, point=None)
