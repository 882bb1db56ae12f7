"""Decides whether the protocol guarantees to survive a fuzzing case, so that a failure there is a bug.

This accepts more than ``budget.fits_budget``, which keeps ``min_replicas`` replicas healthy at every moment.
Here all replicas may be out for a while. The job must resume when they return, if necessary from its start.
"""

import math
from collections.abc import Iterable, Sequence
from itertools import combinations

import msgspec

from .. import vocabulary as v
from ..budget import Span, fits_budget, overlap
from ..shape import JobShape
from ..vocabulary import AnyFault

START_SECONDS = 5.0  # by then every first process has seen a head
HEARD_SECONDS = 5.0  # after the store answers again, by then everybody has seen its newest head
RETRIES_SECONDS = 300.0  # a replica whose starts all fail may be out of retries after this time
RESET_SECONDS = 15.0  # a connection on which a message is later than this is reset
NEEDS_STORE = v.StoreSlow | v.StoreAway | v.StoreRestart | v.StoreLostAnswer | v.StoreLeaderChange
GONE = v.ReplicaLostForEver | v.ScaleDown
LEAVES_ZOMBIE = v.Zombie | v.LauncherEarly | v.LauncherTwice
LOSES_HEAD = v.StoreEmpty | v.StoreRestoredOld


def is_promised(faults: Iterable[AnyFault], shape: JobShape) -> bool:
    """Whether the job must survive ``faults`` (docs/guarantees.md) and reach its last step.

    Enough replicas must be left in the end. When the store loses its head, all replicas must be up and have
    seen that head, because a head that no living replica knows cannot be rebuilt (guarantee 3).
    """
    faults = tuple(faults)
    lost = {fault.replica for fault in faults if isinstance(fault, GONE)}
    # A zombie that has no successor is fenced by nobody: to the store it lives, and no peer reaches it.
    unfenced = {fault.replica for fault in faults if isinstance(fault, LEAVES_ZOMBIE)} & lost
    failing = {replica for fault in faults for replica in _failing(fault, shape)}
    lasting = (fault for fault in faults if (getattr(fault, "duration", None) or 0.0) >= RETRIES_SECONDS)
    out_of_retries = {replica for fault in lasting for replica in _failing(fault, shape)}
    if out_of_retries and len(failing) > shape.replicas / 2:  # the launcher then ends the whole job
        return False
    if unfenced or len(lost | out_of_retries) > shape.replicas - shape.min_replicas:
        return False
    losses = [fault for fault in faults if isinstance(fault, LOSES_HEAD)]
    return not losses or _heads_are_known(losses, faults, shape)


def _failing(fault: AnyFault, shape: JobShape) -> frozenset[int]:
    """Return the replicas whose starts fail for as long as ``fault`` lasts: it gives them another program,
    or cuts their own ranks off from each other."""
    if isinstance(fault, v.OtherProgram):
        return fault.target().replicas(shape)
    if isinstance(fault, v.MessageDelay | v.MessageReorder):
        if fault.groups is not None or fault.seconds <= RESET_SECONDS:
            return frozenset()
    elif not isinstance(fault, v.LinkFlap):
        return frozenset()
    replicas = fault.target().replicas(shape)
    is_between = shape.ranks_per_replica == 1 or (fault.link is not None and len(replicas) > 1)
    return frozenset() if is_between else replicas


def _heads_are_known(losses: Sequence[AnyFault], faults: tuple[AnyFault, ...], shape: JobShape) -> bool:
    if not fits_budget(map(_as_outage, faults), msgspec.structs.replace(shape, min_replicas=1)):
        return False
    others = [_quiet(fault) for fault in faults if isinstance(fault, NEEDS_STORE)]
    if any(overlap(_quiet(loss), other) for loss in losses for other in others):
        return False
    if any(overlap(_quiet(one), _quiet(other)) for one, other in combinations(losses, 2)):
        return False
    return all(loss.at is None or loss.at >= START_SECONDS for loss in losses)


def _as_outage(fault: AnyFault) -> AnyFault:
    """Treat a NaN gradient as a crash, since it may end its replica. Return other faults unchanged."""
    if isinstance(fault, v.NanGradient):
        return v.Crash(rank=fault.rank, at=fault.at, step=fault.step, phase=fault.phase)
    return fault


def _quiet(fault: AnyFault) -> Span:
    """Return the (begin, end) in seconds during which ``fault`` may hide the newest head from a replica."""
    if fault.at is None:
        return (0.0, math.inf)
    return (fault.at - HEARD_SECONDS, fault.at + getattr(fault, "duration", 0.0) + HEARD_SECONDS)
