"""Decides how a starting process enters its job, from what it has found. ``resumption.py`` carries it out."""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import NamedTuple

from ftruntime.checkpoints.runs import INITIAL, Run, origin_at
from ftruntime.protocol.config import Origin
from ftruntime.protocol.head import Head
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.setting import Scope

from .found import Found


class Start(enum.Enum):
    BEGIN = enum.auto()  # there is no job, or a stopped one has saved nothing
    FOLLOW = enum.auto()  # the job may be running, so the process takes its shared settings
    MISFIT = enum.auto()  # the job may be running, and the process would compute other updates
    RESUME = enum.auto()  # the job is stopped, and its run goes on with this process's settings
    NEW_RUN = enum.auto()  # the job is stopped, and a setting in its saved state has changed


class Decision(NamedTuple):
    """Says how a process starts.

    origin, checkpoint:  where a new run begins, and the name of that state in the old run's folder
    stateless:           it skips the run's initial state, which would only delay its catch-up
    """

    start: Start
    origin: Origin = Origin()
    checkpoint: str = ""
    stateless: bool = False


def decide(
    found: Found, changed: Collection[Scope] = (), new_constants: bool = False, same_tensors: bool = True
) -> Decision:
    """Return how to start in the job ``found``.

    changed:        the scopes of the settings that differ from the run's
    new_constants:  whether the script has other tensors or names of objects, or gives other values to buffers
                    that are in no state_dict
    same_tensors:   whether its state is known to match the run's in names, shapes and types
    """
    head, run = found.head, found.run
    keeps = head is None or head.checkpoints or head.steering.skips
    if run is None or not (found.running or keeps or run.config.origin.ledger):
        return Decision(Start.BEGIN)
    if found.running or head is None:
        start = Start.MISFIT if Scope.UPDATE in changed or Scope.STATE in changed else Start.FOLLOW
    elif Scope.STATE in changed or new_constants:
        return new_run(head, run)
    else:
        start = Start.RESUME
    has_trained = head is not None and head.end.step > run.config.origin.step
    return Decision(start, stateless=found.stored and has_trained and same_tensors)


def new_run(head: Head, run: Run) -> Decision:
    """Return the start of a run that follows ``run``, from the newest checkpoint that ``head`` lists."""
    last = head.checkpoints[-1] if head.checkpoints else None
    base = last or beginning(run.config)
    origin = origin_at(base.step, base.ledger, head.steering.skips)
    return Decision(Start.NEW_RUN, origin, INITIAL if last is None else last.name)
