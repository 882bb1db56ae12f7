"""Leads a rank into its job, and returns what it has found as one record, ``Entry``.

The order is fixed, because each stage needs the one before:

1. The script's arguments give a configuration.
2. ``resume`` finds the job, imposes its settings, and loads a checkpoint if a new run begins.
3. The data gets the job's seed, and is compared with the job's. Its constants become part of the state.
4. The state, which is now complete, is hashed. That names the run and its folder of checkpoints.
5. The initial state and the run's description are stored in that folder, unless ``FinishedJob`` defers it.
"""

from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from torch import nn

from ftruntime.checkpoints import folder_of
from ftruntime.checkpoints._room import copies_needed
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.object_path import is_url
from ftruntime.checkpoints.runs import INITIAL, Run
from ftruntime.data.order import Striping
from ftruntime.driver.device.gradient_blocks import takes_scales
from ftruntime.health.failure_record import FailureRecord, write_failure
from ftruntime.observe import inform, say
from ftruntime.observe._global_batch import GlobalBatch
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig, Origin, check
from ftruntime.protocol.description import LAYOUT, Program, packed, some
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.going_back import saved_step
from ftruntime.protocol.head import Head
from ftruntime.protocol.plan import beginning
from ftruntime.resume.table import State
from ftruntime.seams import Ranges

from .admission.first_data import check_first_data
from .admission.self_test import SelfTest
from .arguments import Arguments
from .checkpoints._shared_folder import refuse_unshared
from .checkpoints.dcp_storage import TorchShelf
from .checkpoints.initial_state import adopt_initial_state, is_stored
from .checkpoints.linking import link_unchanged
from .configure import job_config
from .execution import Execution
from .feeds import Feed
from .feeds._epoch_steps import order_seed
from .feeds._whole_batches import DIGEST
from .feeds.feed import FeedState
from .feeds.indexed import IndexedFeed
from .feeds.iterated import IteratedFeed
from .feeds.ramp import Ramp
from .feeds.source import SourceFeed
from .loop.body import Body
from .loop.forms import DataForm
from .membership.environment import Environment
from .membership.failure_report import MisfitError, final_refusals, job_refusal
from .membership.restarts import Request
from .membership.standalone import Standalone
from .model.layout import ReplicaLayout
from .model.replica_collectives import at_first_rank, largest
from .runs import recording
from .runs._finished_job import FinishedJob, rates_of_ended_phase
from .runs._other_experiment import check_ended_phase
from .runs._seed_choice import choose_seeds
from .runs.phases import Phase
from .runs.request import Request as JobRequest
from .runs.resumption import resume
from .runs.script_program import ScriptProgram, layout_of
from .runs.script_settings import ScriptSettings
from .state.buffers import Buffers
from .state.norms import SquareNorm
from .state.optimizers import Optimizers
from .state.trainee import TorchTrainee
from .update import UpdateHooks

ANY_DATA: Final = "0" * 16  # stands for the digest of data that may differ between processes
REFUSED_STEPS: Final = 128  # of a run, in which a mistake of the script ends the job and discards its steps


def data_folder(place: Path | None, key: str) -> Path | None:
    """Return the folder in ``place`` for the files of the feed of the job with ``key``."""
    # Another job's stream may begin alike, and go on differently (!).
    return place / f"data-{key}" if place is not None and key else place


class Script(NamedTuple):
    """Holds the arguments ``given`` to a Trainer, and what was made of them. ``settings`` are those for the
    ``JobConfig``."""

    given: Arguments
    model: nn.Module
    optimizers: Optimizers
    layout: ReplicaLayout
    feed: Feed
    buffers: Buffers
    hooks: UpdateHooks
    settings: dict[str, Any]
    accumulation: int | None
    ramp: Ramp | None
    form: DataForm
    standalone: Standalone | None
    request: Request | None = None
    phase: Phase | None = None


class Entry(NamedTuple):
    """How a rank has entered its job.

    execution:       None if the job has already finished this Trainer's ``phase``
    key:             see ``Run.key``
    stateless:       whether the rank lacks the run's initial state, and gets its first one by catching up
    saves_initial:   whether the driver still has to save that state
    restarted_from:  see ``StartUp._restarted_from``
    skips:           the samples that the job has been told to skip
    refuses_until:   the last step in which a mistake of the script is refused, or -1
    begins_job:      whether the job or its phase begins with this start, and under today's rules
    """

    me: Environment
    phase: Phase
    config: JobConfig
    execution: Execution | None = None
    shelf: TorchShelf | None = None
    description: bytes = b""
    key: str = ""
    data_digest: str = ""
    stateless: bool = False
    saves_initial: bool = True
    branched_at: int = 0
    restarted_from: Path | None = None
    found_head: Head | None = None
    skips: Ranges = ()
    self_test: SelfTest | None = None
    finished_job: FinishedJob | None = None
    refuses_until: int = -1
    begins_job: bool = False


class StartUp:
    """Runs the stages of a rank's start. All ranks of the replica use it together. Raises ConfigError."""

    def __init__(self, me: Environment, script: Script, trainee: TorchTrainee) -> None:
        self._me = me
        self._script = script
        self._layout = script.layout
        self._feed = script.feed
        self.trainee = trainee
        self.phase = script.phase or Phase(me)
        self._seeds = JobSeeds()

    def enter(self, body: Body, execution: type[Execution]) -> Entry:
        """Run all stages, or only the first two if the job has finished this phase."""
        script, trainee = self._script, self.trainee
        samples = self._samples(script.accumulation)
        self.config = self._configured(samples, execution)
        me = self._me
        if self.phase.end is not None:
            return Entry(me, self.phase, self.config)
        data_digest = self.config.initial_digest
        tell_trainee(trainee, me, self.config, script.ramp)
        is_only_replica = me.replicas == 1 and me.layouts is None  # and it cannot shrink
        if is_only_replica and takes_scales(trainee.place, self.config):
            trainee.in_place = body.gradients.job_buckets.has_one_scale = True
        trainee.norm_of_buckets = SquareNorm(trainee.groups, trainee.place, self._layout)
        self._execution = execution(me, trainee, self.config)
        self._execution.watch(body, self._layout, self._feed)
        shelf = self._name_initial_state(script.settings)
        feed = self._feed.state or FeedState()
        resumed = self._resumed
        run = (
            recording.describe(resumed, self.config, feed.values, feed.counted) if execution.resumes else None
        )
        description = packed(run) if run else b""
        self._finished_job.write(partial(self._record, run, shelf))
        if shelf is not None and self._finished_job.may_refuse and not resumed.joins:
            self._finished_job.write(partial(self._find_stored, shelf))
            saves_initial = False
        else:
            saves_initial = shelf is None or not (resumed.loaded.stateless or self._find_stored(shelf))
        head = resumed.found.head
        batch = self._global_batch()
        if me.replica == me.position == 0:
            inform(str(batch))
            if shelf is not None and not (me.life and resumed.found.running):
                self._check_room(shelf)
        if (self_test := self._self_test(shelf, body, description)) is not None:
            resumed = self_test.resumed
        if shelf is not None and resumed.loaded.stateless and resumed.loaded.has_initial:
            shelf.note_origin(shelf.folder / INITIAL)
        is_branch = resumed.began_with and not resumed.number and not self.phase.earlier
        return Entry(
            me,
            self.phase,
            self.config,
            self._execution,
            shelf,
            description=batch.added_to(description),
            key=run.key if run else "",
            data_digest=data_digest,
            stateless=resumed.loaded.stateless,
            saves_initial=saves_initial,
            branched_at=resumed.loaded.config.origin.step if is_branch else 0,
            restarted_from=self._restarted_from,
            found_head=head,
            skips=head.steering.skips if head and resumed.joins else self.config.origin.skips,
            self_test=self_test,
            finished_job=self._finished_job,
            refuses_until=self._refuses_until(),
            begins_job=self._begins_job,
        )

    @property
    def _begins_job(self) -> bool:
        return bool(self._resumed.rules) and self._resumed.previous is None

    def _refuses_until(self) -> int:
        """A job of an earlier release, and a run that is past its first steps, go on with a warning."""
        resumed, last = self._resumed, self._resumed.loaded.config.origin.step + REFUSED_STEPS
        head = resumed.found.head if resumed.joins else None
        return last if resumed.rules and (head is None or head.end.step <= last) else -1

    def _check_world_size(self, program: ScriptProgram | None) -> None:
        is_due = self._me.replicas > 1 and not self._script.given.within_replica
        if is_due and self._refuses_until() >= 0 and program and (line := program.world_size_reader()):
            raise job_refusal(
                f"{line} reads the world size, which counts one of {self._me.replicas} replicas: divide "
                "batches and scale rates by fthsdp.job_size().data_ranks, or call job_size() once if the "
                "script does neither"
            )

    def _check_edits(self) -> None:
        edits = self.phase.edits
        if edits is None or not edits.lost or (model := edits.model()) is None or not self._resumed.rules:
            return
        own = set(self._script.model.parameters())
        if lost := [name for name, param in model.named_parameters() if name in edits.lost and param in own]:
            raise job_refusal(
                f"the script changes {some(lost)} only under job.is_main, which the next phase would lack: "
                "change the model in all replicas, or export a copy of it"
            )

    def _record(self, run: Run | None, shelf: TorchShelf | None) -> None:
        standalone = self._script.standalone
        if standalone is not None and standalone.begun.state is State.INTERRUPTED:
            standalone.record()
        unstored_run = None if run is None else recording.record(self._resumed, run)
        if shelf is not None:
            shelf.unstored_run = unstored_run
            self.phase.record(shelf.folder)

    def _check_room(self, shelf: TorchShelf) -> None:
        """Only warn, because the job may end sooner, and others may free space."""
        config = self.config
        rotates = config.checkpoint_every or config.minutes_between_saves
        copies = copies_needed(config.checkpoints_kept) if rotates else 1
        with suppress(OSError, ValueError):  # a save reports such a disk
            if warning := within(JOIN_S, lambda: shelf.lack_of_room(copies)):
                say(warning)

    def _global_batch(self) -> GlobalBatch:
        samples, replicas = self.config.samples_per_step, self.config.replicas
        size, ranks = self._feed.batch, self._layout.batch_ranks
        if isinstance(self._feed, SourceFeed):  # it gives one batch for a step
            size = samples // ranks
        ramps = self._script.ramp is not None
        shape = self._feed.first_shape() if size == 1 else ()
        batch = GlobalBatch(
            samples * replicas, size, samples // (size * ranks), ranks, replicas, ramps, shape
        )
        return batch.of_sampler(self._feed.batch_sizes) if isinstance(self._feed, IndexedFeed) else batch

    def _find_stored(self, shelf: TorchShelf) -> bool:
        """Return whether a checkpoint holds the initial state. One with frozen weights is written now,
        because a save in the background would have to copy them."""
        if self._restarted_from or is_stored(self._me, shelf):
            shelf.note_origin(self._restarted_from or shelf.folder / INITIAL)
            return True
        if self._me.replicas == 1 and largest(bool(self.trainee.frozen_weights.parts)):
            with suppress(OSError):  # the driver tries again
                shelf.write_initial()
                return True
        return False

    def _self_test(self, shelf: TorchShelf | None, body: Body, description: bytes) -> SelfTest | None:
        me = self._me
        if self.config.prove and me.replicas > 1 and self._execution.resumes:
            if shelf is not None:
                return SelfTest(me, shelf.folder, self.trainee, body, self._resumed, description)
            if me.checkpoints is None and me.replica == me.position == 0:
                say("FTHSDP_CHECKPOINTS is not set, so replicas join without a test of their warm-up")
        return None

    @final_refusals()
    def _samples(self, accumulation: int | None) -> int:
        """Return the number of samples that a replica trains in a step."""
        if accumulation is not None and accumulation < 1:
            raise ConfigError(f"accumulation is {accumulation}: it must be at least 1")
        if accumulation is not None and accumulation > 1 and isinstance(self._feed, SourceFeed):
            raise ConfigError("a source gives one batch for a step: use step.batches(of=), not accumulation=")
        batch = self._feed.whole_batch if isinstance(self._feed, SourceFeed) else self._feed.batch
        if not batch:
            raise ConfigError("the source has no batch_size: set it to the samples of a rank in a step")
        return batch * self._layout.batch_ranks * (accumulation or 1)

    def _configured(self, samples: int, execution: type[Execution]) -> JobConfig:
        """Build the job's configuration, and load a checkpoint if joining or resuming the job requires
        one."""
        me = self._me
        trainee = self.trainee
        script = self._script
        if me.checkpoints is None and script.settings.get("save_last"):
            raise MisfitError("save_last is True, but FTHSDP_CHECKPOINTS is not set: name a shared folder")
        if me.checkpoints is None and script.settings.get("save_minutes"):
            raise MisfitError("save_minutes is set, but FTHSDP_CHECKPOINTS is not: name a shared folder")
        # With a request, the framework writes checkpoints of its own at that interval.
        if me.checkpoints is None and script.settings.get("checkpoint_every") and script.request is None:
            raise MisfitError("save_every is set, but FTHSDP_CHECKPOINTS is not: name a shared folder")
        settings: dict[str, Any] = {
            "samples_per_step": samples,
            "save_last": None if me.checkpoints is None else True,
        }
        # A body that must not run as a warm-up must not run as a proof either.
        settings |= {"prove": script.given.warm_up} | script.settings
        with final_refusals():
            config = job_config(me, trainee, trainee.more_bucket_bytes, settings)
        config = execution.adapt(trainee, config)
        more: dict[str, object] = {
            "max_norm": float(script.given.max_norm or 0),
            "epochs": script.given.epochs,
            "the phase": self.phase.number,
            **self._feed.settings(),
        }
        if config.batch == "constant" or config.recompute_every:
            more["the microbatch"] = self._feed.batch
        program = None
        same_data = settings.get("same_data", True)
        if execution.resumes:
            more[LAYOUT] = layout_of(trainee, self._layout)
            hashes = self._feed.sample(me.position) if same_data else {}
            if not same_data:
                self._feed.skip_sample()
            program = ScriptProgram(me, trainee, script.buffers, hashes, self._feed.maker)
        chosen = ScriptSettings(trainee, script.hooks.lr, more)
        if script.standalone is not None:
            values = chosen.values | {"the batch of a rank": str(samples // self._layout.batch_ranks)}
            # A stream would have to be read from its start, and an adapter's job has its own folder.
            can_reread = same_data and not isinstance(self._feed, IteratedFeed)
            is_testable = bool(program and can_reread and script.given.warm_up and not script.request)
            self._me = me = script.standalone.begin(values, program.own if program else None, is_testable)
            self.phase = Phase(me)
        needed = (self._feed.state or FeedState()).needed
        self.phase.files = program.own.files if program else {}
        self.phase.seed = program.own.seed if program else 0
        keeps_batch = not script.given.chooses_batch
        shared = at_first_rank(me.position, lambda: config)
        asked = JobRequest(me, trainee, chosen, shared, program, self.phase, needed, keeps_batch)
        self._resumed = resumed = resume(asked, config)
        if (end := self.phase.end) is not None:
            if me.checkpoints is not None:
                last, own = me.checkpoints / end.run / end.checkpoint, resumed.as_requested()
                check_ended_phase(resumed, last)
                compare = partial(rates_of_ended_phase, last, own, chosen.scheduler_names, not me.replica)
                self.phase.rates = at_first_rank(me.position, compare) or self.phase.rates
            return config
        self._check_world_size(program)
        self._check_edits()
        alone = script.standalone.begun.state if script.standalone else None
        self._finished_job = FinishedJob(resumed, self.phase.rates, alone)
        if program is not None and self._earlier_order == ANY_DATA and "same_data" not in settings:
            same_data = False  # up to release 0.11, a job also began so if it drew its data without a seed
            program.own = msgspec.structs.replace(program.own, data={})
        if program is not None:
            of_order = partial(order_seed, self._feed)
            choose = partial(choose_seeds, me, resumed, program.own, of_order, self.phase)
            self._seeds = at_first_rank(me.position, choose)
        elif (run := self._resumed.predecessor) is not None:
            self._seeds = JobSeeds.of(run.config)
        apply_seeds(self._seeds, self._feed, trainee)
        if isinstance(self._feed, IndexedFeed) and resumed.rules and same_data:
            with final_refusals():
                self._feed.confirm_changes(self._begins_job, me.replicas * me.ranks > 1)
        config = self._with_data(program, same_data)
        if isinstance(self._feed, IteratedFeed) and self._begins_job and keeps_batch and me.replicas > 1:
            if why := self._feed.slow_takeover():
                raise job_refusal(why)
        begins_anew = (resumed.found.run is None or self.phase.is_new) and config.origin == Origin()
        if (request := script.request) and request.load and request.export and begins_anew:
            request.load()
            step = request.export.step
            ledger = Striping(config.stream_count, samples).ends(step * samples * me.replicas)
            config = check(msgspec.structs.replace(config, origin=Origin(step, ledger), streams=len(ledger)))
        trainee.content.commit()
        return config

    @property
    def _earlier_order(self) -> str | None:
        """The digest of the data of the job being joined or resumed: None in a new job, "" if unknown."""
        run = self._resumed.previous
        return None if run is None else (run.program or Program()).order

    def _earlier_count(self) -> dict[str, int]:
        """See ``Run.counted``. It also holds if the job begins anew, because it has saved no step yet.
        An edit of the script may have changed only the later epochs, which are then counted again."""
        request, found = self._resumed.request, self._resumed.found
        run = self._resumed.previous or found.run
        if run is None or run.program is None or request.program is None or found.is_miscounted:
            return {}
        is_edited = request.own.edits(run.program) or request.own.surroundings(run.program)
        return {} if is_edited else run.counted or {}

    def _with_data(self, program: ScriptProgram | None, same_data: bool) -> JobConfig:
        """Return the configuration with what follows from the data, if that is the job's."""
        me = self._me
        resumed, run = self._resumed, self._resumed.previous
        if (state := self._feed.state) is not None:
            state.values.update(run.feed if run and resumed.loaded.stateless else {})
            state.earlier = run.feed if run else None
            state.begins_run = not resumed.joins
            state.counted = self._earlier_count()
            if run is not None:
                state.folder = data_folder(me.checkpoints, run.key)
                state.saved_ledger = resumed.newest_saved()[1]
        if isinstance(self._feed, IndexedFeed) and self._script.standalone:  # it cannot restart itself
            self._feed.recount_if_quick()
        # Data that a running job accepts elsewhere may only be wrong on this host.
        with nullcontext() if self._resumed.found.running else final_refusals():
            config = check(self._configured_feed(same_data))
            head = self._resumed.found.head
            if not same_data and (earlier := self._earlier_order) != "":
                config = msgspec.structs.replace(config, initial_digest=earlier or ANY_DATA)
                if state := self._feed.state:
                    for name in state.values.keys() & {"order", DIGEST}:  # they hash the data too
                        state.values[name] = (state.earlier or {}).get(name, 0)
            elif program and me.checkpoints and me.replicas > 1 and (head is None or not head.end.step):
                own = msgspec.structs.replace(program.own, order=config.initial_digest)
                job = resumed.found.job_id, self.phase.number
                check_first_data(me, me.checkpoints, job, own, self._feed, bool(resumed.rules))
            try:
                if program is not None:
                    program.own = msgspec.structs.replace(program.own, order=config.initial_digest)
                if program is not None and run is not None:
                    _, _, is_running, _, programs, *_ = resumed.found
                    program.check_data(
                        run, config.initial_digest, self._feed.seed_advice, programs, is_running
                    )
            except ConfigError as error:
                # Without a record it would count as an outage, for which a replica is restarted for ever.
                write_failure(FailureRecord(0, ConfigError.__name__, f"ConfigError: {error}"))
                raise
        return config

    def _configured_feed(self, same_data: bool) -> JobConfig:
        """Configure the feed. A branch on other data begins at its first row, while its steps count on. An
        adapter keeps the position, as its framework does."""
        feed, resumed, ranks = self._feed, self._resumed, self._layout.batch_ranks
        origin = resumed.loaded.config.origin
        is_branch = self._begins_job and any(origin.ledger) and self._script.request is None
        if feed.state is not None:
            feed.state.may_begin_anew = is_branch
        config = feed.configure(resumed.loaded.config, ranks)
        if not is_branch:
            return config
        digest = config.initial_digest if same_data else None
        program, parent, path = resumed.request.program, resumed.entry.run, resumed.loaded.path
        differs = feed.has_other_order
        if not differs and program and parent and parent.program and path:
            differs = program.has_other_data(parent.program, path, digest)
        if not differs:
            return config
        if self._script.ramp is not None:
            raise MisfitError(
                "a batch that ramps up cannot begin other data at the checkpoint's step: give "
                "accumulation= one number, or load only the checkpoint's weights"
            )
        if self._me.replica == self._me.position == 0:
            inform("the checkpoint was trained on other data, so this job begins with its own first row")
        feed.begin_anew()
        config = feed.configure(msgspec.structs.replace(resumed.loaded.config, origin=Origin()), ranks)
        origin = Origin(origin.step, (0,) * len(origin.ledger))
        loaded = resumed.loaded._replace(config=msgspec.structs.replace(resumed.loaded.config, origin=origin))
        self._resumed = resumed._replace(loaded=loaded)
        self._finished_job.ledger = origin.ledger
        return msgspec.structs.replace(config, origin=origin)

    def _name_initial_state(self, settings: dict[str, Any]) -> TorchShelf | None:
        """Add the digest of the initial state to ``config``, and return the job's checkpoint storage, if
        any."""
        me = self._me
        of_data = self._seeds.tag + self.config.initial_digest
        if substitute := self._execution.state_digest:
            self.config = msgspec.structs.replace(self.config, initial_digest=substitute + of_data)
            return None

        resumed = self._resumed
        head = resumed.found.head
        config = self.config
        saves_steps = bool(config.save_last or config.checkpoint_every or config.minutes_between_saves)
        # A restart must not wait for this, and a spare without the mount fails only its replica's saves.
        is_restart = resumed.found.running or resumed.folder_must_exist
        is_late = False
        if me.checkpoints is not None and saves_steps and not (is_restart or is_url(me.checkpoints)):
            is_late = refuse_unshared(me.checkpoints, me.position)

        def named() -> TorchShelf | None:
            resumed = self._resumed
            is_named = resumed.loaded.stateless or "initial_digest" in settings
            digest = of_data if is_named else recording.initial_digest(resumed, of_data)
            self.config = recording.named(resumed, self.config, digest)
            if me.checkpoints is None:
                return None
            return TorchShelf(
                folder_of(me.checkpoints, beginning(self.config).lineage),
                self.trainee,
                me.position,
                me.ranks,
                writer=f"{me.replica}-{me.life}",
                creates=not resumed.folder_must_exist,
                inspects=not resumed.found.running,
                must_seal=self._script.standalone is not None,
                resumed_at=saved_step(head) if head else 0,
                continues=resumed.begin_with if resumed.previous and head is None else None,
                saves_steps=saves_steps,
                is_late=is_late,
            )

        shelf = named()
        if shelf is None:
            return None
        # Loading another initial state changes the digest, and so the folder: it is then named again.
        if resumed.joins and (run := resumed.previous) is not None:
            if run.config.origin.ledger or run.config.initial_digest == self.config.initial_digest:
                return shelf
            self._resumed = resumed.with_initial_state(needed=True)  # as for a script without a seed
            return named()
        if self._finished_job.may_refuse:
            self._finished_job.write(partial(self._store_initial_state, shelf, named, adopts=False))
            return shelf
        return self._store_initial_state(shelf, named, adopts=True)

    def _store_initial_state(
        self, shelf: TorchShelf | None, named: Callable[[], TorchShelf | None], adopts: bool
    ) -> TorchShelf | None:
        """Return ``shelf``, or the one that is ``named`` after the replica has adopted another's state."""
        me, loaded = self._me, self._resumed.loaded.state
        assert shelf is not None
        if (adopts or me.replicas > 1) and not self._script.standalone:
            adopted = adopt_initial_state(
                self.trainee, me, self.config, shelf, self.phase.earlier, adopts, loaded
            )
            shelf = named() if adopted else shelf
        if shelf is not None and self.config.origin.ledger and self._restarted_from is None:
            if not (is_stored(me, shelf) or link_unchanged(self.trainee, me, loaded, shelf.folder / INITIAL)):
                try:  # later restarts must not need the checkpoint from which the state has come
                    shelf.write_initial()
                except OSError as error:
                    raise ConfigError(
                        f"the job cannot store its initial state in {shelf.folder}: {error}"
                    ) from None
        return shelf

    @property
    def _restarted_from(self) -> Path | None:
        """The checkpoint of its own with which a job without a launcher continues. No other process joins
        such a run, and the next restart finds that checkpoint again, so it needs no copy."""
        is_restart = self._script.standalone is not None and self._resumed.previous is not None
        return self._me.begin_with if is_restart else None


def apply_seeds(seeds: JobSeeds, feed: Feed, trainee: TorchTrainee) -> None:
    """Seed the data and the updates. The loop's body gets the seeds through ``JobConfig.random_key``."""
    feed.set_seeds(seeds)
    trainee.update_key = f"update{seeds.tag}"


def tell_trainee(trainee: TorchTrainee, me: Environment, config: JobConfig, ramp: Ramp | None) -> None:
    trainee.address = (me.replica, me.position)
    trainee.samples_per_step = config.samples_per_step
    if ramp is not None:
        trainee.samples_at = lambda step: ramp.at(step) * ramp.microbatch
    # With divisor="replicas", an absent replica counts as if it had sent zeros.
    counts_absent = config.divisor == "replicas" and config.batch == "elastic"
    trainee.fixed_replicas = me.replicas if counts_absent else 0
