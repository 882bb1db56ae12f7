"""Names and describes the run that a process has entered. ``record`` stores that, and nothing else in a start
writes the job's settings. All ranks of a replica call these functions together. They raise ConfigError."""

import contextlib
import itertools
import zlib
from functools import partial
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from ftruntime.checkpoints._earlier_runs import keep_base
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.notes import create_note, read_note
from ftruntime.checkpoints.object_path import is_url
from ftruntime.checkpoints.rotation import refuse_unusable
from ftruntime.checkpoints.runs import Run, note_weights, write_run
from ftruntime.observe import say
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.setting import Scope
from ftruntime.resume.experiment import slurm_attempt
from ftruntime.train.checkpoints.initial_state import mark_start
from ftruntime.train.configure import FAST_DIGEST, state_digest
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.membership.life_numbers import read_store
from ftruntime.train.membership.standalone import launched
from ftruntime.train.model.replica_collectives import at_first_rank

from .changes import SHARED_SETTINGS, config_changes, listed
from .decision import Continue
from .found import QUIET_S
from .resumption import Resumed
from .script_program import NEW_JOB


def initial_digest(resumed: Resumed, data_digest: str) -> str:
    """Return the hash of the trainee's state and the data, of the kind that names the job."""
    run = resumed.previous if resumed.joins else resumed.found.abandoned
    is_fast = run is None or run.config.initial_digest.rpartition(":")[2].startswith(FAST_DIGEST)
    return state_digest(resumed.request.trainee, is_fast) + data_digest


def named(resumed: Resumed, config: JobConfig, digest: str) -> JobConfig:
    """Return ``config`` with ``initial_digest`` set from ``digest``, the hash of the state and the data.

    A new run prefixes the job's id, to get its own lineage and checkpoint folder. Otherwise two jobs that
    differ only in something unhashed, such as the loss function, would share checkpoint names.
    """
    request, run = resumed.request, resumed.entry.run
    if resumed.joins and run and (resumed.loaded.stateless or run.config.initial_digest.endswith(digest)):
        digest = run.config.initial_digest
    config = replace(config, initial_digest=digest, random_key=resumed.loaded.config.random_key)
    seeds = JobSeeds.of(config)
    if isinstance(resumed.entry, Continue) and run and seeds != JobSeeds.of(run.config):
        config = replace(config, random_key=f"{config.random_key}-{seeds.draws}")
    if resumed.joins or not request.program or request.me.checkpoints is None:
        return config
    prefix = at_first_rank(request.me.position, lambda: _unused_prefix(resumed, config))
    return replace(config, initial_digest=prefix + digest, random_key=config.random_key or digest)


def _unused_prefix(resumed: Resumed, config: JobConfig) -> str:
    """Return "JOB_ID:". If the store has no head, and an earlier job has left checkpoints under that prefix,
    a number is added. They may also be of replicas that have begun the job since this one looked for it."""
    request, job_id = resumed.request, resumed.found.job_id
    prefix = f"{job_id}:"
    with contextlib.suppress(OSError):  # then no checkpoint can be written either
        for number in itertools.count(2) if resumed.found.head is None else ():
            folder = request.folder_of(replace(config, initial_digest=prefix + config.initial_digest))
            if not any(folder.glob("step-*")):
                break
            head = read_store(request.me, config.job, QUIET_S)[0].head
            if head and request.folder_of(head) == folder:
                break
            prefix = f"{job_id}-{number}:"
    return prefix


def describe(resumed: Resumed, config: JobConfig, feed: dict[str, int], counted: dict[str, int]) -> Run:
    """Return the job's settings, including ``feed``, the constants that fix the sample order. Raises
    MisfitError if ``config`` does not match the job being joined."""
    request, me, run = resumed.request, resumed.request.me, resumed.previous
    if resumed.joins and run is not None:
        if config.stream_ends != run.config.stream_ends and resumed.found.is_miscounted:
            raise ConfigError(
                "the sampler's epochs have changed, so this replica joins when all have stopped"
            )
        shared = {name: getattr(run.config, name) for name in SHARED_SETTINGS}
        if me.position == 0 and replace(config, **shared).digest() != run.config.digest():
            changes = [c for c in config_changes(run.config, config, derived=True) if c.kind is Scope.STATE]
            raise MisfitError(f"the job cannot change {listed(changes)}: undo that; {NEW_JOB}")
    old = resumed.found.abandoned
    if old and old.config.initial_digest != config.initial_digest and not me.position:
        say(f"replica {me.replica}: the job has saved no step, and begins anew with other weights or data")
    program = request.own if request.program else None
    if request.program and run:
        program = request.program.announced(run.program, resumed.joins, request.has_layout_of(run))
    return Run(
        replace(config, replaces=""),
        request.script.values,
        resumed.number,
        resumed.began_with,
        feed=feed,
        job_id=resumed.found.job_id,
        program=program,
        key=f"{zlib.crc32(config.initial_digest.encode()):08x}" if run is None else run.key,
        counted=counted or UNSET,
        rules=resumed.rules,
        launch=me.launch,
        attempts=slurm_attempt() if me.launch else {},
    )


def record(resumed: Resumed, described: Run) -> tuple[str, Run] | None:
    """Save the job's settings beside its checkpoints. Return their digest and them if the storage may still
    lack them."""
    me, (head, run, running, *_) = resumed.request.me, resumed.found
    if me.position:
        return None
    _warn_of_edits(resumed)
    step, _, path = resumed.newest_saved()
    if not running and (earlier := resumed.entry.run) is not None and path is not None:
        # No rotation may delete the early end from which this run branches, or trains with other settings.
        is_branch = resumed.previous is None or not (launched() or earlier.job_id == described.job_id)
        keep_base(path.parent, step, earlier, None if is_branch else described, not launched())
    if me.checkpoints is None:
        return None
    kept = run if running and run is not None and run.script is not None else None
    stored, folder = kept or described, resumed.request.folder_of(described.config)
    digest = head.job if head and head.job in stored.config.digests() else stored.config.digest()
    unstored: tuple[str, Run] | None = (digest, stored)
    if kept and resumed.loaded.stateless and me.life:
        return unstored
    try:
        if not kept and (not resumed.folder_must_exist or folder.exists()):
            write_run(folder, digest, described)
            unstored = None
        if described.program is not None:
            note_weights(folder, me.replica, described.program)
    except OSError as error:
        if not running:  # otherwise the other replicas save
            refuse_unusable(me.checkpoints)
        say(f"replica {me.replica} cannot store the job's settings before its first save: {error}")
    else:
        if is_url(me.checkpoints) and head is None and me.replica == 0:
            refuse_unusable(me.checkpoints)  # a save needs more kinds of request than a note
    return unstored


def _warn_of_edits(resumed: Resumed) -> None:
    """Print the warnings in one of the replicas that begin the run. Any of them may come too late."""
    me, config, warnings = resumed.request.me, resumed.loaded.config, resumed.loaded.warnings
    with contextlib.suppress(OSError):
        if warnings and me.checkpoints is not None and me.replicas > 1:
            start = repr((resumed.found.job_id, me.token, config.replaces, config.origin, warnings))
            folder = me.checkpoints / "starts" / f"edits-{zlib.crc32(start.encode()):08x}"
            if within(JOIN_S, partial(_first_to_claim, folder, me)) != me.replica:
                return
    for warning in warnings:
        say(warning)


def _first_to_claim(starts: Path, me: Environment) -> int:
    file = mark_start(starts, me).with_name("replica.json")
    create_note(file, me.replica)
    return read_note(file, int) or 0
