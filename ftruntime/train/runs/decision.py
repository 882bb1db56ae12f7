"""``decide``: says how a starting process enters its job, from what it has found. It does no I/O.

A *run* is a stretch of a job in which its size and the settings in its saved state are unchanged. Other
changes, as of timeouts or ``max_norm``, begin no new run. For several Trainers, see ``phases.py``.

Safety does not depend on this decision. The head admits only processes of one configuration, and can be
replaced only if it has not changed since this process read it (``registry.take_over``).
"""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from ftruntime.checkpoints.runs import INITIAL, Run, origin_at
from ftruntime.protocol.config import Origin
from ftruntime.protocol.description import Program
from ftruntime.protocol.head import Head
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.setting import Scope
from ftruntime.train.membership.failure_report import MisfitError

from .changes import listed
from .found import Found
from .request import Request
from .script_program import NEW_JOB


class Begin(NamedTuple):
    """There is no job or phase yet, or only a stopped ``run`` that has saved nothing."""

    run: Run | None = None


class Join(NamedTuple):
    """The process enters ``run``. If that may be running, it ``follows`` the shared settings. A ``stateless``
    one skips the initial state, which would only delay its catch-up."""

    run: Run
    follows: bool
    stateless: bool


class Continue(NamedTuple):
    """The job's run ``number`` begins with its own ``checkpoint``, which ``run`` has written."""

    run: Run | None
    checkpoint: Path
    origin: Origin
    number: int


class Branch(Continue):
    """A new job begins with the checkpoint of another."""


Entry = Begin | Join | Continue


def decide(found: Found, request: Request, has_edits: bool = False) -> Entry:
    """Return how to start, or raise MisfitError. ``has_edits`` says that the run's initial state has other
    objects than the script, which only matters for a release that has stored no settings."""
    head, run, given, me = found.head, found.run, found.given, request.me
    if request.phase.end is not None or request.phase.is_new:
        return Begin()
    if given is not None:
        has_seeds = given.run and (given.run.config.replicas == 1 or len(given.programs) > 1)
        if given.is_own and given.run and has_seeds and request.has_tensors_of(given.run):
            _refuse_other_job(request, given.run, given.programs)
        return (Continue if given.is_own else Branch)(given.run, given.path, given.origin, given.number)
    if run is None or not found.has_state:
        return Begin(run)
    base = None if request.phase.earlier else me.begin_with
    if (
        base is not None
        and run.script is not None
        and base.name != run.began_with
        and not request.holds(base)
    ):
        raise MisfitError(f"the job has begun already, and not with {base}: {NEW_JOB}")
    if not found.running:
        _refuse_other_job(request, run, found.programs)
    if found.running or head is None:
        if changes := request.changes(run, Scope.UPDATE):
            raise MisfitError(
                f"replica {me.replica} would change {listed(changes)} while the job runs"
                f"{request.other_tensor(run)}: undo that and revive it (fthsdp tell), or stop the job and "
                "start all replicas with the new settings"
            )
    elif request.changes(run, Scope.STATE) or request.is_outdated(run) or has_edits or found.is_miscounted:
        return new_run(request, head, run)
    has_trained = head is not None and head.end.step > run.config.origin.step
    return Join(
        run, found.running or head is None, found.stored and has_trained and request.has_tensors_of(run)
    )


def new_run(request: Request, head: Head, run: Run) -> Continue:
    """Return the start of a run that follows ``run``, from the newest checkpoint that ``head`` lists."""
    last = head.checkpoints[-1] if head.checkpoints else None
    base = last or beginning(run.config)
    path = request.folder_of(run.config) / (INITIAL if last is None else last.name)
    return Continue(run, path, origin_at(base.step, base.ledger, head.steering.skips), run.number + 1)


def _refuse_other_job(request: Request, run: Run, programs: Mapping[int, Program]) -> None:
    """Raise MisfitError if the script deliberately has other initial weights than the stopped ``run``."""
    inherits = run.began_with or request.phase.earlier
    if request.program and run.program and request.has_layout_of(run) and not inherits:
        request.program.refuse_other_job(run.program, programs)
