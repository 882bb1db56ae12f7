"""``find``: reads what the store and the folder of checkpoints know of a starting process's job."""

import contextlib
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import FORMAT, RECORDED, damage, files_of, format_of, recorded, step_in
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.jobs import are_separate, given_jobs, next_run_number
from ftruntime.checkpoints.runs import (
    INITIAL,
    Run,
    has_runs,
    noted_weights,
    origin_of,
    read_run,
    run_of,
    write_run,
)
from ftruntime.checkpoints.unlisted import with_unlisted
from ftruntime.control.preflight import leaders_answer
from ftruntime.log.noted_config import noted_config
from ftruntime.observe import say
from ftruntime.protocol.config import JobConfig, Origin, setting_of
from ftruntime.protocol.description import Program, unpacked
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.going_back import saved_step
from ftruntime.protocol.head import Head
from ftruntime.protocol.record import Record
from ftruntime.protocol.recovery import newest_of
from ftruntime.protocol.setting import Scope
from ftruntime.resume.choice import branched
from ftruntime.resume.experiment import edits
from ftruntime.train.membership.environment import new_job_id
from ftruntime.train.membership.life_numbers import read_store
from ftruntime.train.model.replica_collectives import at_first_rank
from ftruntime.wire import checked_token

from ._miscount import is_miscounted
from .request import Request

POLL_S: Final = 1.0
QUIET_S: Final = 5.0  # a launcher starts its store together with the ranks


class Given(NamedTuple):
    """The checkpoint of ``begin_with``: one of this job that ``is_own``, or the base of a branch.

    number:    of the run that would begin there
    programs:  the seeds and weights with which two replicas have last begun its ``run``
    """

    path: Path
    origin: Origin
    run: Run | None
    is_own: bool
    number: int
    programs: Mapping[int, Program]


class Found(NamedTuple):
    """Holds what a starting process has learnt about its job from the store and the checkpoint folder.

    run:            the job's current settings, if this host can read them
    running:        whether another replica has a lease
    stored:         whether the job is running and has a checkpoint or initial state to roll back to
    programs:       by replica, the fingerprint of the script (code, data, weights) that it last ran
    is_miscounted:  whether the run has ended to count its sampler's epochs again
    given:          read only if the job has nothing to go on from
    abandoned:      a stopped ``run`` of this phase that has saved nothing, and that a new one replaces
    """

    head: Head | None = None
    run: Run | None = None
    running: bool = False
    stored: bool = False
    programs: Mapping[int, Program] = {}
    job_id: str = ""
    is_miscounted: bool = False
    given: Given | None = None
    abandoned: Run | None = None

    @property
    def has_state(self) -> bool:
        """Whether beginning the job anew would lose something."""
        head, run = self.head, self.run
        keeps = head is None or head.checkpoints or head.steering.skips
        return run is not None and bool(self.running or keeps or run.config.origin.ledger)


def find(request: Request) -> Found:
    """Look up the job, and tell ``request.phase`` which of the script's Trainers it has reached. All ranks
    of the replica must call it. Raises ConfigError and BadCheckpoint."""
    me, phase, path = request.me, request.phase, request.me.begin_with
    found = at_first_rank(me.position, partial(_settled, request)) if request.program else Found()
    head, run = found.head, found.run
    found = found._replace(job_id=me.job_id or (run and run.job_id) or new_job_id(me, request.config.job))
    number = 0 if run is None or run.script is None else int(run.script.get("the phase", 0))
    if head is not None:
        joins = found.running and number == phase.number
        phase.locate(request.folder_of(head), head.stored(head.end.lineage), joins, number)
    elif run is not None:
        phase.locate(request.folder_of(run.config), None, noted=number)
    elif path is not None and request.holds(path):
        phase.locate(path.parent, path.name)
    else:
        phase.locate(None, None)
    if not (found.has_state or phase.end or phase.is_new):
        found = found._replace(abandoned=run)
    is_later_phase = phase.end or phase.is_new or (phase.earlier and (head or run))
    if path is not None and not (is_later_phase or found.has_state):
        with failing_to_begin(request, path):
            found = found._replace(
                given=at_first_rank(me.position, lambda: _given(request, path, found.job_id))
            )
    run = found.given.run if found.given and found.given.is_own else run
    if run is not None and run.counted and (place := me.checkpoints) is not None:
        ask = partial(is_miscounted, place, run.key, run.counted)
        found = found._replace(is_miscounted=at_first_rank(me.position, ask))
    return found


@contextlib.contextmanager
def failing_to_begin(request: Request, path: Path) -> Iterator[None]:
    try:
        yield
    except BadCheckpoint as error:
        remedy = (
            "" if is_intact(request, path) else "; if it is damaged, restore it or begin with an older one"
        )
        raise ConfigError(f"the job cannot begin with {path}: {error}{remedy}") from None


def is_intact(request: Request, checkpoint: Path) -> bool:
    """Whether ``checkpoint`` has all its checksums, or a format that only a newer release can verify."""

    def look() -> bool:
        with contextlib.suppress(OSError, BadCheckpoint):
            if format_of(files_of(checkpoint)).format > FORMAT:
                return True
        return not damage(checkpoint)

    return at_first_rank(request.me.position, look)


def _given(request: Request, path: Path, job_id: str) -> Given:
    if path.name != INITIAL and not (path / RECORDED).exists():
        other = branched(given_jobs(path))  # a later life might find another to be the newest
        raise ConfigError(f"{path} is no checkpoint: name one, as {other.checkpoint or other.message}")
    origin, run, place = origin_of(path), run_of(path), path.parent.parent
    if run is None or not request.holds(path):
        return Given(path, origin, run, request.holds(path), int(request.holds(path)), {})
    if are_separate(place, run.job_id, job_id):  # another job keeps its checkpoints in the same place
        return Given(path, origin, run, False, next_run_number(place, None, -1, job_id), {})
    number = next_run_number(place, run.key, run.number, job_id)
    return Given(path, origin, run, True, number, noted_weights(path.parent))


def _settled(request: Request) -> Found:
    """If the job seems to run another script, wait until a leader answers or the leases expire, because a
    lease can outlive its process."""
    me, told = request.me, False
    while True:
        found = _look(request)
        if not (found.running and (run := found.run)):
            return found
        is_edited = (
            run.launch != me.launch and run.program and request.program and edits(request.own, run.program)
        )
        is_disputed = is_edited or request.changes(run, Scope.SHARED) or request.is_outdated(run)
        if not is_disputed or leaders_answer(me.store, checked_token(me.token), request.config.job):
            return found
        if not told:
            say(f"replica {me.replica} has new settings, and waits for old leases to end (timeouts.lease)")
        told = True
        time.sleep(POLL_S)


def _look(request: Request) -> Found:
    me = request.me
    noted = None if me.journals is None else noted_config(me.journals)
    if me.checkpoints is None or (noted is None and not me.life and not has_runs(me.checkpoints)):
        return Found()
    view = read_store(me, request.config.job, QUIET_S)[0]
    heads = [head for head in (view.head, *(record.seen for record in view.records)) if head is not None]
    running = any(member.replica != me.replica for member in view.leased)
    if heads:
        head = newest_of(heads)
        folder = request.folder_of(head)
        live = (r for r in view.records if r.member in view.leased and head.current(r.member))
        run = published(head, live) or _described(folder, head, noted, view.records)
        if run is not None and head == view.head:
            try:
                head = within(JOIN_S, partial(with_unlisted, run.config, head, folder))
            except OSError as error:
                say(f"replica {me.replica} cannot look for a checkpoint that the store lacks: {error}")
        if not running and (run is None or run.config.on_unreadable == "wait"):
            _refuse_older_store(folder, head)
        programs = {
            replica: one.program for replica, one in _all_published(head, view.records) if one.program
        }
        return Found(head, run, running, running and _has_stored_state(folder, head), programs)
    if noted is None or not me.life:
        return Found()
    # Either the store has lost the head and others may be about to rebuild it, or the job never began.
    run = read_run(request.folder_of(noted), noted.digest()) or Run(noted)
    is_same_job = all(setting_of(change.name).unhashed for change in request.changes(run, Scope.SHARED))
    return Found(None, run, running) if running or is_same_job else Found()


def _described(folder: Path, head: Head, noted: JobConfig | None, records: Iterable[Record]) -> Run | None:
    """Return the job's settings from its ``folder``, the replicas' ``records``, or what is ``noted`` with the
    journals. The last are also saved in the folder, because a process with new settings overwrites them."""
    damaged = None
    try:
        if (run := read_run(folder, head.job)) is not None:
            return run
    except BadCheckpoint as error:
        damaged = error
    if (run := published(head, records)) is not None:
        return run
    if noted is not None and head.job in noted.digests():
        with contextlib.suppress(OSError):
            if folder.exists():
                write_run(folder, head.job, Run(noted))
        return Run(noted)
    if damaged is not None:
        raise damaged
    return None


def _refuse_older_store(folder: Path, head: Head) -> None:
    """Raise ConfigError if a checkpoint is newer than the store's ``head``: the job would delete it."""
    known = max(saved_step(head), 0 if head.rollback is None else head.rollback.from_step)
    with contextlib.suppress(OSError):
        for path in recorded(folder, old_milestones=False):
            if step_in(path) > known:
                raise ConfigError(
                    f"the store is older than the checkpoint {path}, so it was damaged or restored from "
                    "a copy: delete the store to continue from the checkpoints, or else that checkpoint"
                )


def _has_stored_state(folder: Path, head: Head) -> bool:
    try:
        return bool(head.checkpoints) or within(JOIN_S, (folder / INITIAL).exists)
    except OSError as error:  # after a timeout the others have the state, and a read would time out too
        return isinstance(error, TimeoutError)


def published(head: Head, records: Iterable[Record]) -> Run | None:
    """Return the settings of the current run (that of ``head``) from the replicas' ``records``, or None."""
    return next((run for _, run in _all_published(head, records)), None)


def _all_published(head: Head, records: Iterable[Record]) -> Iterator[tuple[int, Run]]:
    for record in records:
        with contextlib.suppress(zlib.error, msgspec.MsgspecError):
            run = msgspec.json.decode(unpacked(record.description), type=Run)
            if run.script is not None and head.job in run.config.digests():
                yield record.member.replica, run
