"""Looks up the job of a starting process, and enters it as ``decision.py`` says (docs/resume.md).

A *run* is a stretch of a job in which its size and the settings in its saved state are unchanged. If there is
no job, or a stopped one has saved nothing, the process begins the job, from ``begin_with`` if given. If the
size and those settings match the current run, it joins that run. If they differ and the job is stopped, it
begins a new run from the newest checkpoint. Other changes, as of timeouts or ``max_norm``, begin no new run.
If the job is running and the process would compute different updates, it raises ConfigError. For scripts with
several Trainers, see ``phases.py``.

A process that joins a run needs no checkpoint. If it cannot read the run's initial state, or would only
replace it with a later one, it starts *stateless*, and gets its first state as any catcher does. If its
script or its warm-up needs the initial state all the same, the optimizer's part is read only when it is used.

Safety does not depend on this decision. The head admits only processes of one configuration, and can be
replaced only if it has not changed since this process read it (``registry.take_over``).
"""

from __future__ import annotations

import contextlib
import itertools
import time
import zlib
from collections.abc import Iterable, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from ftruntime.checkpoints import BadCheckpoint, choice, folder_of
from ftruntime.checkpoints._earlier_runs import earlier_checkpoints, keep_base
from ftruntime.checkpoints.catalogue import (
    FORMAT,
    RECORDED,
    damage,
    files_of,
    format_of,
    is_restorable,
    recorded,
    step_in,
)
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.jobs import are_separate, chosen, given_jobs, last_written, next_run_number
from ftruntime.checkpoints.notes import create_note, read_note
from ftruntime.checkpoints.object_path import is_url
from ftruntime.checkpoints.rotation import refuse_unusable
from ftruntime.checkpoints.runs import (
    INITIAL,
    RULES,
    Run,
    has_runs,
    note_weights,
    noted_weights,
    origin_of,
    read_run,
    run_of,
    write_run,
)
from ftruntime.checkpoints.unlisted import with_unlisted
from ftruntime.failure_record import DAMAGED_CHECKPOINT, FailureRecord, write_failure
from ftruntime.launch.preflight import leaders_answer
from ftruntime.log.noted_config import noted_config
from ftruntime.observe import inform, say
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.config import JobConfig, Origin, check, setting_of
from ftruntime.protocol.description import LAYOUT, Program, differing, packed, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.going_back import remedy_for_unreadable, saved_step
from ftruntime.protocol.head import Head
from ftruntime.protocol.ledger import Ledger
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.record import Record
from ftruntime.protocol.recovery import newest_of
from ftruntime.protocol.registry import NO_JOB, identity
from ftruntime.protocol.setting import Scope
from ftruntime.train.checkpoints._edits import Edits
from ftruntime.train.checkpoints.initial_state import mark_start
from ftruntime.train.checkpoints.reader import OtherState
from ftruntime.train.checkpoints.restore import Loaded, all_paths, load_state, refuse_other_model
from ftruntime.train.configure import FAST_DIGEST, state_digest
from ftruntime.train.membership.environment import Environment, new_job_id
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.membership.life_numbers import read_store
from ftruntime.train.membership.standalone import DAY_S, launched
from ftruntime.train.model.replica_collectives import (
    at_first_rank,
    distinct,
    first_given,
    largest,
    replica_digest,
)
from ftruntime.train.model.shards import Shards
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.wire import checked_token

from ._miscount import is_miscounted
from ._object_names import dicts_in, edits_since, objects_in
from .changes import SHARED_SETTINGS, Change, config_changes, listed, script_changes
from .decision import Start, decide, new_run
from .found import Found, all_published, published
from .phases import Phase
from .script_program import NEW_JOB, OTHER_DATA, OTHER_ORDER, ScriptProgram, mesh_in
from .script_settings import ScriptSettings, _ShortScheduleError

POLL_S: Final = 1.0
QUIET_S: Final = 5.0  # a launcher starts its store together with the ranks


class Resumption:
    """Begins, joins or resumes a job, loading ``trainee`` as needed. A replica's ranks use it together.

    ``config`` is ``requested``, amended by the settings that the job imposes. ``joins`` says whether the
    process joins an existing run, and ``stateless`` whether it does so without that run's initial state. If
    ``program`` is None, a job is begun without looking for an existing one. With ``keeps_batch``, a stored
    job's ``batch`` replaces the requested one. Every method raises ConfigError.
    """

    def __init__(
        self,
        me: Environment,
        trainee: TorchTrainee,
        script: ScriptSettings,
        requested: JobConfig,
        program: ScriptProgram | None,
        phase: Phase,
        needed_feed: frozenset[str] = frozenset(),
        keeps_batch: bool = False,
    ) -> None:
        self._keeps_batch = keeps_batch
        self._me = me
        self._needed_feed = needed_feed  # see ``FeedState.needed``
        self._phase = phase
        self._looks = looks = program is not None
        self._program = program
        self._trainee = trainee
        self._script = script
        self._previous: Run | None = None  # the run in the same folder that this one is or continues
        self._abandoned: Run | None = None  # a stopped run that has saved nothing, and that this one replaces
        self._source: Run | None = None  # the run of any job from whose checkpoint this one begins
        self._source_path: Path | None = None
        self._number = 0
        self._began_with = "" if me.begin_with is None or self._is_own(me.begin_with) else me.begin_with.name
        # Buckets differ between ranks, and rank 0 describes a run. All ranks must decide alike (!).
        self._requested = at_first_rank(me.position, lambda: requested)
        self.config = requested
        self.joins = False
        self.loaded: Loaded | None = None  # the checkpoint with which a new run of the same model begins
        self.stateless = False
        self.has_initial_weights = False  # whether it has loaded them
        self.description = b""  # set by ``describe``
        self.key = ""  # likewise; see ``Run.key``
        self.warnings: list[str] = []  # about what a new run does not take from its checkpoint
        self.short_schedule = ""  # why no step can be trained, if the schedule ends before the checkpoint
        try:
            self._found = at_first_rank(me.position, self._find) if looks else Found()
            head, run, *_ = self._found
            self.job_id = me.job_id or (run and run.job_id) or new_job_id(me, requested.job)
            self._locate_phase()
            if phase.end is None and not phase.is_new:
                self._start()
                self.config = self._with_batch_of(self._previous, self.config)
        except BadCheckpoint as error:
            raise ConfigError(f"the job cannot continue: {error}") from None
        if looks and me.checkpoints is not None and (head is None or run is not None):
            self.config = replace(self.config, replaces=NO_JOB if head is None else identity(head))

    @property
    def found(self) -> Found:
        return self._found

    @property
    def predecessor(self) -> Run | None:
        """The run that this process joins, continues, branches from or replaces, or else the last phase's."""
        run, path = self._source or self._found.run, self._me.begin_with
        if run is None and path is not None and self._phase.is_new:
            with contextlib.suppress(BadCheckpoint):  # that phase's Trainer has reported it
                return run_of(path)
        return run

    @property
    def holds_own_state(self) -> bool:
        """Whether it continues its job, and all replicas get the same state without adopting one's."""
        run = self._previous
        return self.joins or not (run is None or self.loaded is None or self._constants(run))

    def as_requested(self) -> Run:
        """Return the script's own settings, without those that the job imposes."""
        config = self._with_batch_of(self.predecessor, self._requested)
        return Run(config, self._script.values, program=self._program.own if self._program else None)

    def _with_batch_of(self, run: Run | None, config: JobConfig) -> JobConfig:
        return replace(config, batch=run.config.batch) if run and self._keeps_batch else config

    def newest_saved(self) -> tuple[int, Ledger, Path | None]:
        """Return the step, the ledger and the path of the stored state from which the job would go on."""
        head, origin, run = self._found.head, self.config.origin, self._previous
        if not self.joins or run is None:
            return origin.step, origin.ledger, self._source_path
        if head is not None and head.checkpoints:
            last = head.checkpoints[-1]
            return last.step, last.ledger, self._folder_of(head) / last.name
        given = self._me.begin_with
        is_given = given is not None and step_in(given) == origin.step
        return origin.step, origin.ledger, given if is_given else self._folder(run.config) / INITIAL

    def _is_miscounted(self, run: Run) -> bool:
        place, counted = self._me.checkpoints, run.counted
        if place is None or not counted:
            return False
        return at_first_rank(self._me.position, lambda: is_miscounted(place, run.key, counted))

    @property
    def earlier_data_digest(self) -> str | None:
        """The digest of the data of the job being joined or resumed: None in a new job, "" if unknown."""
        return None if self._previous is None else (self._previous.program or Program()).order

    def load_initial_state(self) -> bool:
        """Load the run's initial state into a stateless process, and return whether it could be read."""
        run = self._previous
        return run is not None and (self.has_initial_weights or self._load_initial_state(run, needed=False))

    @property
    def begins_anew(self) -> bool:
        """Whether nothing is known of this phase of the job, and no checkpoint was given."""
        return (self._found.run is None or self._phase.is_new) and self.config.origin == Origin()

    @property
    def continues(self) -> bool:
        """Whether the process joins or continues a run of its own job."""
        return self._previous is not None

    @property
    def rules(self) -> int:
        """The ``Run.rules`` of this job: today's in a new job or a branch, and else the stored ones."""
        run = self._previous or (self.predecessor if self._phase.earlier else None)
        if run is None:
            return 0 if self._number and not self._began_with else RULES  # release 0.1 stored no run
        return run.rules

    @property
    def job_is_running(self) -> bool:
        return self._found.running

    @property
    def folder_must_exist(self) -> bool:
        """Whether the job being joined has saved state, so a missing checkpoint folder means a faulty
        host."""
        head = self._found.head
        return self.joins and (self.stateless or (head is not None and bool(head.checkpoints)))

    @property
    def earlier_feed(self) -> dict[str, int] | None:
        """The constants that fix the sample order of the job being joined or resumed, or None in a new
        job."""
        return None if self._previous is None else self._previous.feed

    @property
    def earlier_count(self) -> dict[str, int]:
        """See ``Run.counted``. It also holds if the job begins anew, because it has saved no step yet.
        An edit of the script may have changed only the later epochs, which are then counted again."""
        run = self._previous or self._found.run
        if run is None or run.program is None or self._program is None or self._is_miscounted(run):
            return {}
        own = self._program.own
        return {} if own.edits(run.program) or own.surroundings(run.program) else run.counted or {}

    @property
    def inherited_feed(self) -> dict[str, int]:
        """The run's data-order constants if this process starts without its initial state, else {}."""
        return self._previous.feed if self.stateless and self._previous is not None else {}

    # -- what is there -------------------------------------------------------------------------

    def _find(self) -> Found:
        """Read the job's status from the store. If it seems to be running with different settings, wait until
        a leader answers or the leases expire, because a lease can outlive its process."""
        me = self._me
        told = False
        while True:
            found = self._look()
            run = found.run
            disputed = found.running and run and (self._changes(run, Scope.SHARED) or self._is_outdated(run))
            if not disputed or leaders_answer(me.store, checked_token(me.token), self.config.job):
                return found
            if not told:
                say(
                    f"replica {me.replica} has new settings, and waits for old leases to end (timeouts.lease)"
                )
            told = True
            time.sleep(POLL_S)

    def _look(self) -> Found:
        me = self._me
        noted = None if me.journals is None else noted_config(me.journals)
        if me.checkpoints is None or (noted is None and not me.life and not has_runs(me.checkpoints)):
            return Found()
        view = read_store(me, self.config.job, QUIET_S)[0]
        heads = [head for head in (view.head, *(record.seen for record in view.records)) if head is not None]
        running = any(member.replica != me.replica for member in view.leased)
        if heads:
            head = newest_of(heads)
            live = (r for r in view.records if r.member in view.leased and head.current(r.member))
            run = published(head, live) or self._described(head, noted, view.records)
            if run is not None and head == view.head:
                head = self._with_unlisted(head, run.config)
            if not running and (run is None or run.config.on_unreadable == "wait"):
                self._refuse_older_store(head)
            described = all_published(head, view.records)
            programs = {replica: one.program for replica, one in described if one.program is not None}
            return Found(head, run, running, running and self._has_stored_state(head), programs)
        if noted is None or not me.life:
            return Found()
        # Either the store has lost the head and others may be about to rebuild it, or the job never began.
        run = read_run(self._folder(noted), noted.digest()) or Run(noted)
        is_same_job = all(setting_of(change.name).unhashed for change in self._changes(run, Scope.SHARED))
        return Found(None, run, running) if running or is_same_job else Found()

    def _with_unlisted(self, head: Head, config: JobConfig) -> Head:
        try:
            return within(JOIN_S, partial(with_unlisted, config, head, self._folder_of(head)))
        except OSError as error:
            say(f"replica {self._me.replica} cannot look for a checkpoint that the store lacks: {error}")
            return head

    def _locate_phase(self) -> None:
        """Find the job's phase: which of the script's successive Trainers it has reached. After the first
        phase, the checkpoint given with ``--begin-with`` is ignored."""
        head = self._found.head
        run = self._found.run
        path = self._me.begin_with
        phase = 0 if run is None or run.script is None else int(run.script.get("the phase", 0))
        if head is not None:
            joins = self._found.running and phase == self._phase.number
            self._phase.locate(self._folder_of(head), head.stored(head.end.lineage), joins, phase)
        elif run is not None:
            self._phase.locate(self._folder(run.config), None, noted=phase)
        elif path is not None and self._is_own(path):
            self._phase.locate(path.parent, path.name)
        else:
            self._phase.locate(None, None)
        if self._phase.earlier and (head is not None or run is not None):
            self._me = replace(self._me, begin_with=None)

    def _described(self, head: Head, noted: JobConfig | None, records: Iterable[Record]) -> Run | None:
        """Return the job's stored settings, or None. The sources are tried in order: its checkpoint folder,
        the replicas' ``records``, and ``noted``, the configuration kept with the journals. Settings taken
        from ``noted`` are also saved in the folder, because a process with new settings overwrites
        ``noted``."""
        folder = self._folder_of(head)
        damage = None
        try:
            if (run := read_run(folder, head.job)) is not None:
                return run
        except BadCheckpoint as error:
            damage = error
        if (run := published(head, records)) is not None:
            return run
        if noted is not None and head.job in noted.digests():
            with contextlib.suppress(OSError):
                if folder.exists():
                    write_run(folder, head.job, Run(noted))
            return Run(noted)
        if damage is not None:
            raise damage
        return None

    def _refuse_older_store(self, head: Head) -> None:
        """Raise ConfigError if a checkpoint is newer than the store's ``head``: the job would delete it."""
        known = max(saved_step(head), 0 if head.rollback is None else head.rollback.from_step)
        with contextlib.suppress(OSError):
            for path in recorded(self._folder_of(head), old_milestones=False):
                if step_in(path) > known:
                    raise ConfigError(
                        f"the store is older than the checkpoint {path}, so it was damaged or restored from "
                        "a copy: delete the store to continue from the checkpoints, or else that checkpoint"
                    )

    def _has_stored_state(self, head: Head) -> bool:
        try:
            return bool(head.checkpoints) or within(JOIN_S, (self._folder_of(head) / INITIAL).exists)
        except TimeoutError:
            return True  # the others have the state, and reading the initial one would only time out too
        except OSError:
            return False

    def _folder_of(self, head: Head) -> Path:
        assert self._me.checkpoints is not None, "without a folder no run is looked for"
        return folder_of(self._me.checkpoints, head.chain[0].lineage)

    def _folder(self, config: JobConfig) -> Path:
        assert self._me.checkpoints is not None, "without a folder no run is found"
        return folder_of(self._me.checkpoints, beginning(config).lineage)

    def _changes(self, run: Run, least: Scope = Scope.OWN) -> list[Change]:
        found = config_changes(run.config, self._with_batch_of(run, self._requested))
        found += script_changes(run.script or {}, self._script.values)
        return [change for change in found if change.kind >= least]

    def _constants(self, run: Run | None) -> list[str]:
        """Return the buffers whose initial values differ from those in ``run``, or none if layouts differ."""
        if self._program is None or run is None or not self._has_layout_of(run):
            return []
        return self._program.edited_constants(run.program)

    def _is_outdated(self, run: Run) -> bool:
        """Whether the script has other constants, tensors or names of objects than the states of ``run``."""
        then, now = ({*objects_in(one), *dicts_in(one)} for one in (run.script or {}, self._script.values))
        is_renamed = bool(run.script) and then != now
        has_tensors = not (run.program and run.program.tensors) or self._has_tensors_of(run)
        return is_renamed or not has_tensors or bool(self._constants(run) or self._needed_feed - {*run.feed})

    def _has_layout_of(self, run: Run) -> bool:
        return (run.script or {}).get(LAYOUT) == self._script.values.get(LAYOUT)

    @cached_property
    def _older_model(self) -> str:
        """What an earlier release stored as ``Run.model``. All ranks must ask for it together."""
        return _older_model_digest(self._trainee) if self._looks else ""

    def _has_tensors_of(self, run: Run) -> bool:
        """Whether the state is known to match that of ``run`` in names, shapes and types, at every rank."""
        if self._program is None or run.program is None or not run.program.tensors:
            return run.model == self._older_model
        return run.program.tensors == self._program.own.tensors and self._has_layout_of(run)

    def _other_tensor(self, run: Run | None) -> str:
        """Return a clause for an error that names a tensor laid out differently than in ``run``, or ""."""
        if self._program is None or run is None or run.program is None or self._has_layout_of(run):
            return ""
        return self._program.own.other_tensor(run.program)

    # -- the three ways to start -------------------------------------------------------------------

    def _begin(self) -> None:
        me = self._me
        run = self._abandoned = self._found.run
        if run is not None:
            self._announce(self._changes(run))
        if me.begin_with is None:
            is_new = self._looks and self._found.head is None
            if me.position == 0 and is_new and launched() and me.checkpoints is not None:
                _mention_checkpoints(me.checkpoints)
            return
        path = me.begin_with
        try:
            if path.name != INITIAL and not (path / RECORDED).exists():
                # A life that starts later might find another one to be the newest.
                other = at_first_rank(
                    me.position, lambda: chosen(choice.Start(given=given_jobs(path)), []).checkpoint
                )
                raise ConfigError(f"{path} is no checkpoint: name one, the newest there is {other}")
            self._begin_with(path, origin_of(path), run_of(path))
        except BadCheckpoint as error:
            is_intact = at_first_rank(me.position, lambda: _is_intact(path))
            remedy = "" if is_intact else "; if it is damaged, restore it or begin with an older one"
            raise ConfigError(f"the job cannot begin with {path}: {error}{remedy}") from None

    def _begin_with(self, path: Path, origin: Origin, run: Run | None) -> None:
        """Start from the checkpoint at ``path``. This either resumes the job without its store, or branches
        from another job, which may keep its checkpoints in the same place."""
        position = self._me.position
        own = self._is_own(path)
        if own and run is not None:
            own = not at_first_rank(
                position, lambda: are_separate(path.parent.parent, run.job_id, self.job_id)
            )
            programs = at_first_rank(position, lambda: noted_weights(path.parent)) if own else {}
            if own and (run.config.replicas == 1 or len(programs) > 1) and self._has_tensors_of(run):
                self._refuse_other_job(run, programs)
        self._continue_from(path, origin, run, own)
        if self._is_own(path) and run is not None:
            key, after = (run.key, run.number) if own else (None, -1)
            self._number = at_first_rank(
                position, lambda: next_run_number(path.parent.parent, key, after, self.job_id)
            )

    def _start(self) -> None:
        head, run, running, _, programs = self._found
        if run is None or decide(self._found).start is Start.BEGIN:  # that depends on no setting
            self._begin()
            return
        self._refuse_other_beginning(run)
        if not running:
            self._refuse_other_job(run, programs)
        # If an earlier release has recorded no settings of the script, the initial state shows them.
        loaded = run.script is None and self._load_initial_state(run, needed=False)
        if loaded:
            run = replace(run, script=self._script.before_edit(trained=run.config.origin.step > 0))
        changed = {change.kind for change in self._changes(run)}
        is_outdated = (
            self._is_outdated(run) or bool(self.warnings) or (not running and self._is_miscounted(run))
        )
        decision = decide(self._found, changed, is_outdated, self._has_tensors_of(run))
        if decision.start is Start.MISFIT:
            raise MisfitError(
                f"replica {self._me.replica} would change {listed(self._changes(run, Scope.UPDATE))} while "
                f"the job runs{self._other_tensor(run)}: undo that and revive it (fthsdp tell), or stop the "
                "job and start all replicas with the new settings"
            )
        if decision.start is Start.NEW_RUN:
            assert head is not None, "only a stopped job with a head begins a new run"
            self._begin_run(head, run)
            return
        if decision.start is Start.FOLLOW:
            self._follow(run)
        else:
            self._announce(self._changes(run))
        if head is not None and self._me.position == 0:
            how = (
                f"joins the job at step {head.end.step}"
                if running
                else f"resumes from step {saved_step(head)}"
            )
            inform(f"replica {self._me.replica} {how}")
        self.joins = True
        self._previous = run
        self._number = run.number
        self._began_with = run.began_with or self._began_with
        self._set_origin(run.config.origin)
        self.config = replace(self.config, random_key=run.config.random_key)
        self.stateless = decision.stateless
        if run.config.origin.ledger and not (loaded or self.stateless):
            self._load_initial_state(run)

    def _begin_run(self, head: Head, run: Run) -> None:
        """Continue the stopped ``run`` from its newest checkpoint, or an older one if it may skip damage."""
        me, decision = self._me, new_run(head, run)
        path = self._folder(run.config) / decision.checkpoint
        try:
            self._continue_from(path, decision.origin, run, own=True, has_ended=head.finished)
        except BadCheckpoint as error:
            if at_first_rank(me.position, lambda: _is_intact(path)):
                raise
            is_damaged = at_first_rank(me.position, lambda: _is_mounted(path))
            if is_damaged and head.checkpoints and self._requested.on_unreadable == "skip":
                if me.position == 0:
                    say(f"replica {me.replica} skips checkpoint {path.name} (on_unreadable): {error}")
                self._begin_run(replace(head, checkpoints=head.checkpoints[:-1]), run)
                return
            if is_damaged:
                write_failure(FailureRecord(decision.origin.step, DAMAGED_CHECKPOINT, str(error)))
            remedy = remedy_for_unreadable(path.name, decision.origin.step)
            raise BadCheckpoint(f"{error}; if it is damaged, {remedy}") from None

    def _follow(self, run: Run) -> None:
        """Adopt the shared settings of the active ``run``."""
        replica = self._me.replica
        if (changes := self._changes(run, Scope.SHARED)) and self._me.position == 0:
            say(f"replica {replica} does not change {listed(changes)} until the whole job starts again")
        self.config = replace(self.config, **{name: getattr(run.config, name) for name in SHARED_SETTINGS})

    def _continue_from(
        self, path: Path, origin: Origin, run: Run | None, own: bool, has_ended: bool = False
    ) -> None:
        """Begin a new run from checkpoint ``path`` of ``run``. ``own`` says whether this job wrote it."""
        me = self._me
        # A run that had nothing to train is an earlier stage of a requeued script, or an export. Its copy may
        # lack what the last step was trained with, such as an average or the moments of thawed layers.
        is_copy = has_ended and path.name == INITIAL and origin.step > 0
        original = at_first_rank(me.position, lambda: _original_of(path, origin.step)) if is_copy else None
        source, writer = original or (path, run)
        try:
            self._load(source, origin.step, writer, own)
        except OtherState as error:
            raise MisfitError(
                f"the script does not fit the checkpoint of step {origin.step}: {error}"
            ) from None
        # In a shared place, a job whose folder is lost may have to continue as a branch.
        keeps_skips = self._is_own(path)
        if origin.skips and me.position == 0:
            count = sample_count(origin.skips)
            fate = "stay skipped" if keeps_skips else "that the other job skips are trained in this one"
            inform(f"replica {me.replica}: {count} samples {fate}")
        self._set_origin(origin if keeps_skips else replace(origin, skips=()))
        if run is not None:
            self._source, self._source_path = run, path
            self.config = replace(self.config, random_key=run.config.random_key or run.config.initial_digest)
        if own:
            self._previous = run
            self._number = 1 if run is None else run.number + 1
            self._began_with = "" if run is None else run.began_with
        else:
            self._began_with = path.name

    def _load(self, path: Path, step: int, run: Run | None, own: bool) -> None:
        """Load the checkpoint ``path`` of ``run``, and apply the script's edits to it."""
        me, script = self._me, self._script
        if own and (run is None or not self._has_tensors_of(run)):
            refuse_other_model(self._trainee, path, NEW_JOB)
        recorded_layout = None if run is None else (run.script or {}).get(LAYOUT)
        if (
            self._looks
            and isinstance(self._trainee.model, Shards)
            and recorded_layout not in (None, script.values[LAYOUT])
        ):
            raise MisfitError(
                f"the layout was {recorded_layout} and is {script.values[LAYOUT]}{self._other_tensor(run)}, "
                "and a Job's shards cannot be cut anew: go on with the same ranks and layout"
            )
        # As with load_state_dict, another job's buffers that are not persistent are not loaded.
        all_buffers = own and run is not None and run.config.ranks_per_replica == me.ranks
        layouts = filter(None, (recorded_layout, script.values.get(LAYOUT)))
        other_mesh = self._looks and len(set(map(mesh_in, layouts))) > 1
        before = None if run is None else run.script
        constants = self._constants(run)
        kept = self._program.keeping(constants) if self._program and constants else contextlib.nullcontext()
        has_tensors = run is not None and self._has_tensors_of(run)
        spans = run.program.parts if run and run.program else ()
        found = edits_since(before, self._trainee, step, has_tensors, spans)
        try:
            with script.loading(before or {}), kept:
                at = path, me.position, me.ranks
                loaded = load_state(self._trainee, *at, all_buffers, other_mesh, edits=found)
        except OtherState:
            if not own:  # it may leave out a part of the model, so this is asked only now
                refuse_other_model(
                    self._trainee, path, "give the script the checkpoint's model", is_part=True
                )
            raise
        if has_tensors:
            self.loaded = loaded
        edits = script_changes(before or script.before_edit(trained=True), script.values)
        refusal = ""
        try:
            script.impose({change.name for change in edits}, step, found)
        except _ShortScheduleError as error:  # the loop raises it, since a requeued stage may train nothing
            refusal = str(error)
        self.short_schedule = first.value if (first := first_given(refusal)) else ""
        self._note(found)
        if me.position == 0:
            verb = "continues" if own else "begins"
            inform(f"replica {me.replica}: the job {verb} at step {step}, from {path}")
        config = self._with_batch_of(run if own else None, self._requested)
        self._announce(([] if run is None else config_changes(run.config, config)) + edits)
        if constants and me.position == 0:
            inform(f"replica {me.replica}: the job takes the script's new values of buffer {some(constants)}")

    def _note(self, edits: Edits) -> None:
        """Keep the warnings of all ranks, which differ between pipeline stages."""
        self.warnings = list(dict.fromkeys(line for held in distinct(edits.warnings) for line in held.value))

    def warn_of_edits(self) -> None:
        """Print ``warnings`` in one of the replicas that begin the run. Any of them may come too late."""
        me = self._me
        if me.position or not self.warnings:
            return
        with contextlib.suppress(OSError):
            if me.checkpoints is not None and me.replicas > 1:
                start = repr((self.job_id, me.token, self.config.replaces, self.config.origin, self.warnings))
                folder = me.checkpoints / "starts" / f"edits-{zlib.crc32(start.encode()):08x}"
                if within(JOIN_S, partial(_first_to_claim, folder, me)) != me.replica:
                    return
        for warning in self.warnings:
            say(warning)

    def _is_own(self, path: Path) -> bool:
        checkpoints = self._me.checkpoints
        return checkpoints is not None and path.parent.parent.resolve() == checkpoints.resolve()

    def _refuse_other_beginning(self, run: Run) -> None:
        given = self._me.begin_with
        if given is not None and run.script is not None and given.name != run.began_with:
            if not self._is_own(given):
                raise MisfitError(f"the job has begun already, and not with {given}: {NEW_JOB}")

    def _refuse_other_job(self, run: Run, programs: Mapping[int, Program]) -> None:
        """Raise MisfitError if the script deliberately has other initial weights than the stopped ``run``."""
        inherits = run.began_with or self._phase.earlier
        if inherits or self._program is None or run.program is None or not self._has_layout_of(run):
            return
        self._program.refuse_other_job(run.program, programs)

    def _set_origin(self, origin: Origin) -> None:
        if origin != Origin():
            streams = self.config.streams or len(origin.ledger)
            if (most := len(origin.ledger)) < self.config.replicas:
                raise MisfitError(
                    f"the checkpoint's data is divided among at most {most} replica{'s' * (most > 1)}, not "
                    f"{self.config.replicas}: launch no more. A job with iterable data can grow only if it "
                    'began with config={"streams": N}, for up to N replicas'
                )
            self.config = check(replace(self.config, origin=origin, streams=streams))

    def _announce(self, changes: list[Change]) -> None:
        # A job without a launcher has timeouts of days, which no user has chosen.
        changes = [
            one for one in changes if not (one.name.startswith("timeouts.") and float(one.old) >= DAY_S)
        ]
        if changes and self._me.position == 0:
            inform(f"replica {self._me.replica}: the job changes {listed(changes)}")

    def _load_initial_state(self, run: Run, needed: bool = True) -> bool:
        """Load the initial state of ``run``, and return whether it could be read. If the state is ``needed``
        but unreadable, the process becomes stateless. So it does if it leaves tensors unread."""
        me, trainee, head = self._me, self._trainee, self._found.head
        # A replica that may shrink records digests of the whole initial state.
        is_replaced = needed and head is not None and bool(head.checkpoints) and me.layouts is None
        defers = (self.stateless or is_replaced) and self._has_tensors_of(run)
        held = trainee.content.frozen_paths if run.config.origin.ledger else all_paths(trainee)
        path = self._folder(run.config) / INITIAL
        try:
            if not self._has_tensors_of(run):
                refuse_other_model(self._trainee, path, NEW_JOB)
            # Without the settings of the run, only its state shows that the script has other objects.
            edits = None if run.script else edits_since(None, trainee, run.config.origin.step)
            load_state(trainee, path, me.position, me.ranks, True, held=held, defers=defers, edits=edits)
        except BadCheckpoint as error:
            if not needed:
                return False
            if isinstance(error, OtherState):
                raise MisfitError(
                    f"replica {me.replica} does not fit the job's initial state: {error}; undo that, or stop "
                    "the job and start all replicas with the edit"
                ) from None
            if not self._has_tensors_of(run):  # or the run, of an earlier release, does not say
                raise ConfigError(
                    f"replica {me.replica} needs the job's initial state: restore {error}"
                ) from None
            if me.position == 0:
                say(f"replica {me.replica} joins without the job's initial state: {error}")
            self.stateless = True
            return False
        self.stateless |= bool(largest(trainee.content.optimizer.unread is not None))
        self.has_initial_weights = True
        if edits is not None:
            self._note(edits)
        trainee.content.commit()
        return True

    # -- once the data and the state are known ---------------------------------------------------------

    def check_data(self, data_digest: str, advice: str) -> None:
        """Raise ConfigError if the dataset or its order differs from what the job was trained on so far."""
        run = self._previous
        if self._program is not None:
            self._program.own = replace(self._program.own, order=data_digest)
        if run is None or self._program is None:
            return
        # Before runs had a program, the digest of the data was only kept as the end of the lineage's root.
        order = run.program.order if run.program and run.program.order else run.config.initial_digest
        if not order.endswith(data_digest):
            raise ConfigError(f"{OTHER_ORDER}. {advice}{OTHER_DATA}")
        if run.program is not None:
            self._program.refuse_other_data(run.program, self._found.programs, self._found.running)

    def has_other_data(self, data_digest: str | None) -> bool:
        """Return whether a branch's parent is known to have trained other samples, or in another order."""
        theirs, path = self._source.program if self._source else None, self._source_path
        if self._program is None or theirs is None or path is None:
            return False
        if data_digest and theirs.order.strip("0") and not theirs.order.endswith(data_digest):
            return True  # zeros stand for any data
        replicas = at_first_rank(self._me.position, lambda: noted_weights(path.parent))
        varies = any(differing(one.data, theirs.data) for one in replicas.values())  # by its augmentation
        return not varies and bool(differing(self._program.own.data, theirs.data))

    @property
    def branched_at(self) -> int:
        """The step at which this run branched from another job's checkpoint, or 0 if it did not."""
        is_first = not self._number and not self._phase.earlier
        return self.config.origin.step if self._began_with and is_first else 0

    def take_initial_state(self, config: JobConfig) -> bool:
        """Load the job's initial state if this process initialised a different one, as an unseeded script
        does. Returns True if ``initial_digest`` must be recomputed: either the state was loaded, or it is
        unreadable and will be fetched by catching up."""
        run = self._previous
        assert run is not None and self.joins
        if run.config.origin.ledger or run.config.initial_digest == config.initial_digest:
            return False
        return self._load_initial_state(run) or self.stateless

    def initial_digest(self, config: JobConfig, data_digest: str) -> str:
        """Return the hash of the trainee's state and the data, of the kind that names the job."""
        me = self._me
        if run := self._previous if self.joins else self._abandoned:
            fast = run.config.initial_digest.rpartition(":")[2].startswith(FAST_DIGEST)
            return state_digest(self._trainee, fast) + data_digest
        digest = state_digest(self._trainee) + data_digest
        if not (digest.startswith(FAST_DIGEST) and self._looks and me.checkpoints is None):
            return digest

        def has_other_name() -> bool:  # only the store knows a job without checkpoints
            head = read_store(me, config.job, QUIET_S)[0].head
            own = beginning(replace(config, initial_digest=digest)).lineage
            return head is not None and head.chain[0].lineage != own

        if me.replicas > 1 and not self._phase.is_new and at_first_rank(me.position, has_other_name):
            return state_digest(self._trainee, fast=False) + data_digest
        return digest

    def named(self, config: JobConfig, digest: str) -> JobConfig:
        """Return ``config`` with ``initial_digest`` set from ``digest``, the hash of the state and the data.

        A new run prefixes the job's id, to get its own lineage and checkpoint folder. Otherwise two jobs that
        differ only in something unhashed, such as the loss function, would share checkpoint names (!).
        """
        run = self._previous
        if self.joins and run is not None and (self.stateless or run.config.initial_digest.endswith(digest)):
            digest = run.config.initial_digest
        config = replace(config, initial_digest=digest, random_key=self.config.random_key)
        if self._source is not None and (seeds := JobSeeds.of(config)) != JobSeeds.of(self._source.config):
            config = replace(config, random_key=f"{config.random_key}-{seeds.draws}")
        if self.joins or not self._looks or self._me.checkpoints is None:
            return config
        prefix = at_first_rank(self._me.position, lambda: self._unused_prefix(config))
        return replace(config, initial_digest=prefix + digest, random_key=config.random_key or digest)

    def _unused_prefix(self, config: JobConfig) -> str:
        """Return "JOB_ID:" as the prefix of ``initial_digest``. If the store has no head, and an earlier job
        has left checkpoints under that prefix, a number is added to the id."""
        prefix = f"{self.job_id}:"
        with contextlib.suppress(OSError):  # then no checkpoint can be written either
            for number in itertools.count(2) if self._found.head is None else ():
                folder = self._folder(replace(config, initial_digest=prefix + config.initial_digest))
                if not any(folder.glob("step-*")) or self._has_begun_in(folder):
                    break
                prefix = f"{self.job_id}-{number}:"
        return prefix

    def _has_begun_in(self, folder: Path) -> bool:
        """Whether the checkpoints in ``folder`` are of the other replicas, which have begun the job since
        this process looked for it."""
        head = read_store(self._me, self.config.job, QUIET_S)[0].head
        return head is not None and self._folder_of(head) == folder

    def describe(self, config: JobConfig, feed: dict[str, int], counted: dict[str, int]) -> Run:
        """Return the job's settings, including ``feed``, the constants that fix the sample order. Raises
        MisfitError if ``config`` does not match the job being joined."""
        me = self._me
        run = self._previous
        if self.joins and run and config.stream_ends != run.config.stream_ends and self._is_miscounted(run):
            raise ConfigError(
                "the sampler's epochs have changed, so this replica joins when all have stopped"
            )
        if self.joins and run is not None and me.position == 0:
            shared = {name: getattr(run.config, name) for name in SHARED_SETTINGS}
            if replace(config, **shared).digest() != run.config.digest():
                changes = [
                    c for c in config_changes(run.config, config, derived=True) if c.kind is Scope.STATE
                ]
                raise MisfitError(f"the job cannot change {listed(changes)}: undo that; {NEW_JOB}")
        if (
            self._abandoned
            and self._abandoned.config.initial_digest != config.initial_digest
            and not me.position
        ):
            say(
                f"replica {me.replica}: the job has saved no step, and begins anew with other weights or data"
            )
        own = replace(config, replaces="")
        program = self._program.own if self._program else None
        if self._program and run:
            program = self._program.announced(run.program, self.joins, self._has_layout_of(run))
        self.key = f"{zlib.crc32(config.initial_digest.encode()):08x}" if run is None else run.key
        described = Run(
            own,
            self._script.values,
            self._number,
            self._began_with,
            feed=feed,
            job_id=self.job_id,
            program=program,
            key=self.key,
            counted=counted or UNSET,
            rules=self.rules,
        )
        self.description = packed(described)
        return described

    def _keep_base(self, run: Run) -> None:
        """Let no rotation delete the early end from which ``run`` branches, or trains with other settings."""
        step, _, path = self.newest_saved()
        earlier, is_alone = self._source or self._previous, not launched()
        if earlier is not None and path is not None:
            is_branch = not self.continues or (is_alone and earlier.job_id != self.job_id)
            keep_base(path.parent, step, earlier, None if is_branch else run, is_alone)

    def record(self, described: Run) -> tuple[str, Run] | None:
        """Save the job's settings beside its checkpoints. Return their digest and them if the storage may
        still lack them."""
        me, config, program = self._me, described.config, described.program
        if me.position == 0 and not self._found.running:
            self._keep_base(described)
        keeps = self._found.running and self._found.run is not None and self._found.run.script is not None
        if me.position or me.checkpoints is None:
            return None
        head = self._found.head
        stored = self._found.run if keeps and self._found.run else described
        digest = head.job if head and head.job in stored.config.digests() else stored.config.digest()
        unstored: tuple[str, Run] | None = (digest, stored)
        if keeps and self.stateless and me.life:
            return unstored
        try:
            if not keeps and (not self.folder_must_exist or self._folder(config).exists()):
                write_run(self._folder(config), digest, described)
                unstored = None
            if program is not None:
                note_weights(self._folder(config), me.replica, program)
        except OSError as error:
            if not self._found.running:  # otherwise the other replicas save
                refuse_unusable(me.checkpoints)
            say(f"replica {me.replica} cannot store the job's settings before its first save: {error}")
        else:
            if is_url(me.checkpoints) and head is None and me.replica == 0:
                refuse_unusable(me.checkpoints)  # a save needs more kinds of request than a note
        return unstored


def _is_intact(checkpoint: Path) -> bool:
    """Whether ``checkpoint`` has all its checksums, or a format that only a newer release can verify."""
    with contextlib.suppress(OSError, BadCheckpoint):
        if format_of(files_of(checkpoint)).format > FORMAT:
            return True
    return not damage(checkpoint)


def _is_mounted(checkpoint: Path) -> bool:
    try:
        return checkpoint.parent.exists()
    except OSError:
        return False


def _original_of(initial: Path, step: int) -> tuple[Path, Run] | None:
    """Return the checkpoint of ``step`` of which ``initial`` is a copy, and its run, if that is whole."""
    with contextlib.suppress(OSError, BadCheckpoint):
        for path in reversed(earlier_checkpoints(initial.parent)):
            if step_in(path) == step and is_restorable(path) and (run := run_of(path)):
                return path, run
    return None


def _first_to_claim(starts: Path, me: Environment) -> int:
    file = mark_start(starts, me).with_name("replica.json")
    create_note(file, me.replica)
    return read_note(file, int) or 0


def _older_model_digest(trainee: TorchTrainee) -> str:
    """Hash the names, shapes and types of the state's tensors, as release 0.2 did for ``Run.model``."""
    parts = [(part.name, tuple(part.tensor.shape), part.tensor.dtype) for part in trainee.content.parts]
    return replica_digest(repr((parts, len(trainee.content.values))).encode())


def _mention_checkpoints(checkpoints: Path) -> None:
    """Print how to continue from a checkpoint in ``checkpoints``, if there is one. A new job does not load it
    unasked, because several jobs may share the folder."""
    with contextlib.suppress(OSError):
        if path := last_written(checkpoints):
            say(f"the store knows no job, so a new one begins; to continue, set FTHSDP_BEGIN_WITH={path}")
