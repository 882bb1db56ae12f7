"""``load``: gives the script's model the state with which it enters its job. Nothing else in a start does.

A process that joins a run needs no checkpoint. If it cannot read the run's initial state, or would only
replace it with a later one, it starts *stateless*, and gets its first state from a peer or a checkpoint. If
its script or its warm-up needs the initial state all the same, the optimizer's part is read when it is used.

All ranks of a replica call these functions together. They raise ConfigError and BadCheckpoint.
"""

import contextlib
import shlex
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints._earlier_runs import earlier_checkpoints
from ftruntime.checkpoints.catalogue import is_restorable, step_in
from ftruntime.checkpoints.jobs import last_written
from ftruntime.checkpoints.runs import INITIAL, Run, run_of
from ftruntime.health.failure_record import DAMAGED_CHECKPOINT, FailureRecord, write_failure
from ftruntime.observe import inform, say
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.config import JobConfig, Origin, check
from ftruntime.protocol.description import LAYOUT, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.going_back import remedy_for_unreadable, saved_step
from ftruntime.protocol.head import Head
from ftruntime.protocol.setting import Scope
from ftruntime.train.checkpoints import restore
from ftruntime.train.checkpoints._edits import Edits
from ftruntime.train.checkpoints.reader import OtherState
from ftruntime.train.checkpoints.restore import all_paths, load_state, refuse_other_model
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.membership.standalone import DAY_S, launched
from ftruntime.train.model.replica_collectives import at_first_rank, distinct, first_given, largest
from ftruntime.train.model.shards import Shards

from ._object_names import edits_since
from .changes import SHARED_SETTINGS, Change, config_changes, listed, script_changes
from .decision import Begin, Branch, Continue, Entry, Join, new_run
from .found import Found, failing_to_begin, is_intact
from .request import Request
from .script_program import NEW_JOB, mesh_in
from .script_settings import _ShortScheduleError


class Loaded(NamedTuple):
    """What a rank holds. ``config`` is its own, amended by the settings that the job imposes.

    path:            the checkpoint with which a new run begins
    state:           what was read from it, if it is of the same model
    stateless:       whether the rank lacks the run's initial state, or a part of it
    has_initial:     whether it has read the initial weights
    warnings:        about what a new run does not take from its checkpoint
    short_schedule:  why no step can be trained, if the schedule ends before the checkpoint
    """

    config: JobConfig
    path: Path | None = None
    state: restore.Loaded | None = None
    stateless: bool = False
    has_initial: bool = False
    warnings: tuple[str, ...] = ()
    short_schedule: str = ""


def load(entry: Entry, found: Found, request: Request, held: Loaded) -> Loaded:
    """Carry out ``entry`` for a rank that has ``held`` so far."""
    me, head = request.me, found.head
    if isinstance(entry, Join):
        return _joined(entry, head, request, held)
    if found.abandoned is not None:
        _announce(request, request.changes(found.abandoned))
    if isinstance(entry, Begin):
        is_new = request.program and head is None and not (request.phase.end or request.phase.is_new)
        if is_new and not me.position and launched() and me.checkpoints:
            with contextlib.suppress(OSError):  # several jobs may share the folder, so none is loaded unasked
                if last := last_written(me.checkpoints):
                    setting = f"FTHSDP_BEGIN_WITH={shlex.quote(last)}"
                    say(f"the store knows no job, so a new one begins; to continue, set {setting}")
        return held
    if found.given is not None:
        with failing_to_begin(request, entry.checkpoint):
            return _continued(entry, request, held)
    assert head is not None and entry.run is not None, "only a stopped job with a head begins a new run"
    path, step = entry.checkpoint, entry.origin.step
    try:
        return _continued(entry, request, held, has_ended=head.finished)
    except BadCheckpoint as error:
        if is_intact(request, path):
            raise
        is_damaged = at_first_rank(me.position, lambda: _is_mounted(path))
        if is_damaged and head.checkpoints and request.config.on_unreadable == "skip":
            if me.position == 0:
                say(f"replica {me.replica} skips checkpoint {path.name} (on_unreadable): {error}")
            head = replace(head, checkpoints=head.checkpoints[:-1])
            return load(new_run(request, head, entry.run), found._replace(head=head, run=None), request, held)
        if is_damaged:
            write_failure(FailureRecord(step, DAMAGED_CHECKPOINT, str(error)))
        raise BadCheckpoint(f"{error}; if it is damaged, {remedy_for_unreadable(path.name, step)}") from None


def _joined(entry: Join, head: Head | None, request: Request, held: Loaded) -> Loaded:
    me, run, config = request.me, entry.run, held.config
    if not entry.follows:
        _announce(request, request.changes(run))
    else:
        if (changes := request.changes(run, Scope.SHARED)) and me.position == 0:
            say(f"replica {me.replica} does not change {listed(changes)} until the whole job starts again")
        config = replace(config, **{name: getattr(run.config, name) for name in SHARED_SETTINGS})
    if head is not None and me.position == 0:
        how = (
            f"joins the job at step {head.end.step}"
            if entry.follows
            else f"resumes from step {saved_step(head)}"
        )
        inform(f"replica {me.replica} {how}")
    config = replace(_with_origin(config, run.config.origin), random_key=run.config.random_key)
    held = held._replace(config=config, stateless=entry.stateless)
    is_needed = run.config.origin.ledger and not (held.has_initial or held.stateless)
    return load_initial(run, head, request, held) if is_needed else held


def _continued(entry: Continue, request: Request, held: Loaded, has_ended: bool = False) -> Loaded:
    me, (run, path, origin, _) = request.me, entry
    # A run that had nothing to train is an earlier stage of a requeued script, or an export. Its copy may
    # lack what the last step was trained with, such as an average or the moments of thawed layers.
    is_copy = has_ended and path.name == INITIAL and origin.step > 0
    original = at_first_rank(me.position, lambda: _original_of(path, origin.step)) if is_copy else None
    try:
        held = _read(*(original or (path, run)), origin.step, not isinstance(entry, Branch), request, held)
    except OtherState as error:
        raise MisfitError(f"the script does not fit the checkpoint of step {origin.step}: {error}") from None
    if origin.skips and me.position == 0:
        inform(f"replica {me.replica}: {sample_count(origin.skips)} samples stay skipped")
    config = _with_origin(held.config, origin)
    if run is not None:
        config = replace(config, random_key=run.config.random_key or run.config.initial_digest)
    return held._replace(config=config, path=path)


def _read(path: Path, run: Run | None, step: int, own: bool, request: Request, held: Loaded) -> Loaded:
    """Load the checkpoint ``path`` of ``run``, and apply the script's edits to it."""
    me, script, trainee, program = request.me, request.script, request.trainee, request.program
    has_tensors = run is not None and request.has_tensors_of(run)
    if own and not has_tensors:
        refuse_other_model(trainee, path, NEW_JOB)
    before = None if run is None else run.script
    then, now = (before or {}).get(LAYOUT), script.values.get(LAYOUT)
    if program and isinstance(trainee.model, Shards) and then not in (None, now):
        raise MisfitError(
            f"the layout was {then} and is {now}{request.other_tensor(run)}, and a Job's shards cannot be "
            "cut anew: go on with the same ranks and layout"
        )
    # As with load_state_dict, another job's buffers that are not persistent are not loaded.
    all_buffers = own and run is not None and run.config.ranks_per_replica == me.ranks
    other_mesh = bool(program) and len(set(map(mesh_in, filter(None, (then, now))))) > 1
    constants = request.constants(run)
    kept = program.keeping(constants) if program and constants else contextlib.nullcontext()
    found = edits_since(before, trainee, step, has_tensors, run.program.parts if run and run.program else ())
    try:
        with script.loading(before or {}), kept:
            state = load_state(trainee, path, me.position, me.ranks, all_buffers, other_mesh, edits=found)
    except OtherState:
        if not own:  # it may leave out a part of the model, so this is asked only now
            refuse_other_model(trainee, path, "give the script the checkpoint's model", is_part=True)
        raise
    edits, refusal = script_changes(before or script.before_edit(trained=True), script.values), ""
    try:
        script.impose({change.name for change in edits}, step, found)
    except _ShortScheduleError as error:  # the loop raises it, since a requeued stage may train nothing
        refusal = str(error)
    refusal = first.value if (first := first_given(refusal)) else ""
    if me.position == 0:
        inform(
            f"replica {me.replica}: the job {'continues' if own else 'begins'} at step {step}, from {path}"
        )
    config = request.with_batch_of(run if own else None, request.config)
    _announce(request, ([] if run is None else config_changes(run.config, config)) + edits)
    if constants and me.position == 0:
        inform(f"replica {me.replica}: the job takes the script's new values of buffer {some(constants)}")
    return held._replace(
        state=state if has_tensors else None, warnings=_warnings(found), short_schedule=refusal
    )


def load_initial(run: Run, head: Head | None, request: Request, held: Loaded, needed: bool = True) -> Loaded:
    """Load the initial state of ``run``. If that is ``needed`` but unreadable, the process becomes stateless.
    So it does if it leaves tensors unread."""
    me, trainee, has_tensors = request.me, request.trainee, request.has_tensors_of(run)
    # A replica that may shrink records digests of the whole initial state.
    is_replaced = needed and head is not None and bool(head.checkpoints) and me.layouts is None
    defers = (held.stateless or is_replaced) and has_tensors
    own = trainee.content.frozen_paths if run.config.origin.ledger else all_paths(trainee)
    path = request.folder_of(run.config) / INITIAL
    try:
        if not has_tensors:
            refuse_other_model(trainee, path, NEW_JOB)
        # Without the settings of the run, only its state shows that the script has other objects.
        edits = None if run.script else edits_since(None, trainee, run.config.origin.step)
        load_state(trainee, path, me.position, me.ranks, True, held=own, defers=defers, edits=edits)
    except BadCheckpoint as error:
        if not needed:
            return held
        if isinstance(error, OtherState):
            raise MisfitError(
                f"replica {me.replica} does not fit the job's initial state: {error}; undo that, or stop the "
                "job and start all replicas with the edit"
            ) from None
        if not has_tensors:  # or the run, of an earlier release, does not say
            raise ConfigError(
                f"replica {me.replica} needs the job's initial state: restore {error}"
            ) from None
        if me.position == 0:
            say(f"replica {me.replica} joins without the job's initial state: {error}")
        return held._replace(stateless=True)
    stateless = bool(largest(trainee.content.optimizer.unread is not None)) or held.stateless
    warnings = held.warnings if edits is None else _warnings(edits)
    trainee.content.commit()
    return held._replace(stateless=stateless, has_initial=True, warnings=warnings)


def _warnings(edits: Edits) -> tuple[str, ...]:
    """Return the warnings of all ranks, which differ between pipeline stages."""
    return tuple(dict.fromkeys(line for held in distinct(edits.warnings) for line in held.value))


def _with_origin(config: JobConfig, origin: Origin) -> JobConfig:
    if origin == Origin():
        return config
    if (most := len(origin.ledger)) < config.replicas:
        raise MisfitError(
            f"the checkpoint's data is divided among at most {most} replica{'s' * (most > 1)}, not "
            f"{config.replicas}: launch no more. A job with iterable data can grow only if it began with "
            'config={"streams": N}, for up to N replicas'
        )
    return check(replace(config, origin=origin, streams=config.streams or most))


def _announce(request: Request, changes: list[Change]) -> None:
    # A job without a launcher has timeouts of days, which no user has chosen.
    changes = [one for one in changes if not (one.name.startswith("timeouts.") and float(one.old) >= DAY_S)]
    if changes and request.me.position == 0:
        inform(f"replica {request.me.replica}: the job changes {listed(changes)}")


def _is_mounted(checkpoint: Path) -> bool:
    with contextlib.suppress(OSError):
        return checkpoint.parent.exists()
    return False


def _original_of(initial: Path, step: int) -> tuple[Path, Run] | None:
    """Return the checkpoint of ``step`` of which ``initial`` is a copy, and its run, if that is whole."""
    with contextlib.suppress(OSError, BadCheckpoint):
        for path in reversed(earlier_checkpoints(initial.parent)):
            if step_in(path) == step and is_restorable(path) and (run := run_of(path)):
                return path, run
    return None
