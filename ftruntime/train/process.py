"""Makes a Trainer's process a member of the job: builds its configuration, initial state and driver.

``RankProcess`` runs one rank. ``shrink`` has subclasses for replicas that can continue with fewer GPUs.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from torch import nn
from torch.profiler import record_function

from ftruntime.checkpoints import folder_of
from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.object_path import is_url
from ftruntime.checkpoints.runs import INITIAL
from ftruntime.data.order import Striping
from ftruntime.driver import Driver, Settings, Work
from ftruntime.driver.device.gradient_blocks import GradientBlocks, takes_scales
from ftruntime.driver.process import FOR_GOOD, exit_at_once
from ftruntime.failure_record import FailureRecord, write_failure
from ftruntime.launch.orders.candidates import candidate_of, failed_at, replica_failed
from ftruntime.log.noted_config import CONFIG
from ftruntime.log.rank_files import rank_name
from ftruntime.observe import inform, say, say_error
from ftruntime.observe.status import mixed_versions
from ftruntime.protocol.config import JobConfig, Origin, check
from ftruntime.protocol.description import LAYOUT
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.events import UpdateKnown
from ftruntime.protocol.going_back import describe_saved, describe_skipping, saved_step
from ftruntime.protocol.head import CANDIDATE, Head
from ftruntime.protocol.ledger import assign
from ftruntime.protocol.milestones import name_of
from ftruntime.protocol.plan import beginning
from ftruntime.protocol.skips import Gaps
from ftruntime.seams import Ranges
from ftruntime.stores.query import Connect, Unreachable

from .admission.first_data import check_first_data
from .admission.self_test import SelfTest
from .arguments import Arguments, check_agrees
from .checkpoints.dcp_storage import TorchShelf
from .checkpoints.initial_state import adopt_initial_state, is_stored, keep_initial_state
from .checkpoints.linking import link_unchanged
from .configure import fallbacks, job_config
from .execution import Execution
from .feeds import Feed, Share
from .feeds.damage import SampleError, is_storage_error
from .feeds.indexed import IndexedFeed
from .feeds.iterated import IteratedFeed
from .feeds.ramp import Ramp
from .feeds.source import SourceFeed
from .loop.body import Body
from .loop.forms import LoopForm
from .loop.seeking import Seeker
from .membership.environment import Environment, under_torchrun
from .membership.failure_report import MisfitError, final_refusals
from .membership.main_rank import is_last_to_leave, trained_last
from .membership.restarts import Request
from .membership.save_clock import SaveClock
from .membership.script_inputs import ScriptInputs
from .membership.standalone import Standalone
from .model.accelerator import room_for_sums
from .model.layout import ReplicaLayout
from .model.replica_collectives import at_first_rank
from .runs.phases import Phase
from .runs.resumption import Resumption
from .runs.script_program import ScriptProgram, layout_of
from .runs.script_settings import ScriptSettings, update_settings
from .state.buffers import Buffers
from .state.norms import SquareNorm
from .state.optimizers import Optimizers
from .state.trainee import TorchTrainee
from .update import UpdateHooks

ANY_DATA: Final = "0" * 16  # stands for the digest of data that may differ between processes
WITHOUT_SEED: Final = (
    "and no seed, so it differs between replicas and restarts, and exactly-once data cannot be promised. "
    "Set a seed before that, as with torch.manual_seed(0)"
)


def is_only_replica(me: Environment) -> bool:
    """Return whether the job has one replica, whose ranks keep their shards because it cannot shrink."""
    return me.replicas == 1 and me.layouts is None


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
    form: LoopForm
    standalone: Standalone | None
    request: Request | None = None
    phase: Phase | None = None


class RankProcess:
    """Runs one rank of a replica. All ranks construct it and call its methods together. Raises ConfigError.

    updated, hooks:  the module that the optimizer updates, and the script's update hooks
    drivers:         one driver for each position that this process runs, the lowest first; empty if the job
                     has already finished this Trainer's phase of the script
    """

    body: Body
    config: JobConfig
    drivers: list[Driver]

    def __init__(self, me: Environment, script: Script) -> None:
        self._me = me
        self._script = script
        self._layout = script.layout
        self._feed = script.feed
        self.updated = script.model
        self.hooks = script.hooks
        self.audit = script.given.audit
        self.phase = script.phase or Phase(me)
        self.key = ""  # see ``Run.key``
        self._description = b""
        self.shelf: TorchShelf | None = None
        self._found_head: Head | None = None
        self._stateless = False
        self._saves_initial = True
        self._branched_at = 0
        self._self_test: SelfTest | None = None

    def prepare(self, trainee: TorchTrainee, execution: type[Execution]) -> None:
        """Create ``body``, ``config`` and ``drivers`` for ``trainee``."""
        script = self._script
        self.trainee = trainee
        with final_refusals():  # the body checks that the model fits the mesh
            self.body = Body(trainee, self._layout, self._feed, script.form)
        samples = self._samples(script.given.samples_per_step, script.accumulation)
        self.config = self._configured(samples, execution)
        me = self._me
        if self.phase.end is not None:
            self.drivers = []
            self.phase.pass_over(trainee)
            return
        self._branched_at = self._resumption.branched_at
        self._found_head = self._resumption.found.head
        self._data_digest = self.config.initial_digest
        self._tell_trainee()
        if is_only_replica(me) and takes_scales(trainee.place, self.config):
            trainee.in_place = self.body.gradients.has_one_scale = True
        trainee.norm_of_buckets = SquareNorm(trainee.groups, trainee.place, self._layout)
        self._execution = execution(me, trainee, self.config)
        self._execution.watch(self.body, self._layout, self._feed)
        self.audit |= self._execution.audit
        self.shelf = shelf = self._name_initial_state(script.settings)
        if execution.resumes:
            self._resumption.record(self.config, {} if self._feed.state is None else self._feed.state.values)
            self._description = self._resumption.description
            self.key = self._resumption.key
            self._stateless = self._resumption.stateless
        if shelf is not None:
            self.phase.record(shelf.folder)
            self._saves_initial = not (self._restarted_from or self._stateless or is_stored(me, shelf))
        if self.config.prove and me.replicas > 1 and execution.resumes:
            if shelf is not None:
                self._self_test = SelfTest(me, shelf.folder, trainee, self.body, self._resumption)
            elif me.checkpoints is None and me.replica == me.position == 0:
                say("FTHSDP_CHECKPOINTS is not set, so replicas join without a test of their warm-up")
        self._open_feed(self.config)
        self.drivers = [self._execution.driver(self._settings(self.config, me.position), shelf)]
        if me.journals is not None and me.position == 0:
            durable(me.journals / CONFIG, msgspec.json.encode(self.drivers[0].config))

    @final_refusals()
    def _samples(self, samples: int | None, accumulation: int | None) -> int:
        """Return the number of samples that a replica trains in a step."""
        ranks = self._layout.batch_ranks
        if accumulation is not None and accumulation < 1:
            raise ConfigError(f"accumulation is {accumulation}: it must be at least 1")
        if accumulation is not None and accumulation > 1 and isinstance(self._feed, SourceFeed):
            raise ConfigError("a source gives one batch for a step: use step.batches(of=), not accumulation=")
        if samples is None:
            batch = self._feed.whole_batch if isinstance(self._feed, SourceFeed) else self._feed.batch
            if not batch:
                raise ConfigError("the data has no batch size: give a DataLoader, or a source a batch_size")
            samples = batch * ranks * (accumulation or 1)
        elif accumulation is not None:
            self._feed.batch = self._feed.batch or max(1, samples // (ranks * accumulation))
            if samples != self._feed.batch * ranks * accumulation:
                raise ConfigError(
                    f"samples_per_step is {samples}, which is not {accumulation} microbatches of "
                    f"{self._feed.batch} on {ranks} ranks: change it, or leave accumulation out"
                )
        if accumulation is not None:
            origin = f"accumulation={accumulation}, which makes {samples} samples"
            check_agrees(self._script.settings, "samples_per_step", samples, origin)
        self._layout.check_batch(samples)
        return samples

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
        draw = ""
        if execution.resumes:
            more[LAYOUT] = layout_of(trainee, self._layout)
            if "same_data" not in settings and (me.checkpoints or me.replicas > 1):
                draw = at_first_rank(me.position, lambda: ScriptInputs().unseeded_draw())
            hashes = self._feed.sample(me.position) if same_data and not draw else {}
            if draw and isinstance(self._feed, IndexedFeed):
                hashes = {"the size of the data": str(self._feed.epoch_size)}
            program = ScriptProgram(me, trainee, script.buffers, hashes, self._feed.maker)
        chosen = ScriptSettings(trainee, script.hooks.lr, more)
        if script.standalone is not None:
            values = chosen.values | {"the batch of a rank": str(samples // self._layout.batch_ranks)}
            self._me = me = script.standalone.begin(values, program.own if program else None)
            self.phase = Phase(me)
        self._resumption = Resumption(me, trainee, chosen, config, program, self.phase)
        if self.phase.end is not None:
            return config
        if draw and self._resumption.earlier_data_digest in (None, ANY_DATA):
            same_data = False
            if me.position == 0:
                say(f"replica {me.replica}: the script draws its data with {draw} {WITHOUT_SEED}")
        config = self._with_data(program, same_data)
        if (request := script.request) and request.load and request.export and self._resumption.begins_anew:
            request.load()
            step = request.export.step
            ledger = Striping(config.stream_count, samples).ends(step * samples * me.replicas)
            config = check(msgspec.structs.replace(config, origin=Origin(step, ledger), streams=len(ledger)))
        trainee.content.commit()
        return config

    def _with_data(self, program: ScriptProgram | None, same_data: bool) -> JobConfig:
        """Return the configuration with what follows from the data, if that is the job's."""
        me = self._me
        if self._feed.state is not None:
            self._feed.state.values.update(self._resumption.inherited_feed)
            self._feed.state.earlier = self._resumption.earlier_feed
        # Data that a running job accepts elsewhere may only be wrong on this host.
        with nullcontext() if self._resumption.job_is_running else final_refusals():
            config = check(self._feed.configure(self._resumption.config, self._layout.batch_ranks))
            head = self._resumption.found.head
            if not same_data and (earlier := self._resumption.earlier_data_digest) != "":
                config = msgspec.structs.replace(config, initial_digest=earlier or ANY_DATA)
                if (state := self._feed.state) and "order" in state.values:  # it hashes the content too
                    state.values["order"] = (state.earlier or {}).get("order", 0)
            elif program and me.checkpoints and me.replicas > 1 and (head is None or not head.end.step):
                own = msgspec.structs.replace(program.own, order=config.initial_digest)
                check_first_data(me, me.checkpoints, (self._resumption.job_id, self.phase.number), own)
            try:
                self._resumption.check_data(config.initial_digest)
            except ConfigError as error:
                # Without a record it would count as an outage, for which a replica is restarted for ever.
                write_failure(FailureRecord(0, ConfigError.__name__, f"ConfigError: {error}"))
                raise
        return config

    def _tell_trainee(self) -> None:
        me = self._me
        trainee = self.trainee
        config = self.config
        trainee.address = (me.replica, me.position)
        trainee.samples_per_step = config.samples_per_step
        if (ramp := self._script.ramp) is not None:
            trainee.samples_at = lambda step: ramp.at(step) * ramp.microbatch
        # With divisor="replicas", an absent replica counts as if it had sent zeros.
        counts_absent = config.divisor == "replicas" and config.batch == "elastic"
        trainee.fixed_replicas = me.replicas if counts_absent else 0

    def _name_initial_state(self, settings: dict[str, Any]) -> TorchShelf | None:
        """Add the digest of the initial state to ``config``, and return the job's checkpoint storage, if
        any."""
        me = self._me
        of_data = self.config.initial_digest
        if substitute := self._execution.state_digest:
            self.config = msgspec.structs.replace(self.config, initial_digest=substitute + of_data)
            return None

        resumption = self._resumption

        def named() -> TorchShelf | None:
            is_named = resumption.stateless or "initial_digest" in settings
            self.config = resumption.named(
                self.config, of_data if is_named else resumption.initial_digest(self.config, of_data)
            )
            if me.checkpoints is None:
                return None
            return TorchShelf(
                folder_of(me.checkpoints, beginning(self.config).lineage),
                self.trainee,
                me.position,
                me.ranks,
                writer=f"{me.replica}-{me.life}",
                creates=not resumption.folder_must_exist,
                inspects=not resumption.job_is_running,
            )

        shelf = named()
        if shelf is None:
            return None
        # Loading another initial state changes the digest, and so the folder: it is then named again.
        if resumption.joins:
            return named() if resumption.take_initial_state(self.config) else shelf
        if resumption.loaded is not None and self._restarted_from is None:
            link_unchanged(self.trainee, me, resumption.loaded, shelf.folder / INITIAL)
        adopts = self._script.form.adopts_state
        if (adopts or me.replicas > 1) and not self._script.standalone:
            adopted = adopt_initial_state(self.trainee, me, self.config, shelf, self.phase.earlier, adopts)
            shelf = named() if adopted else shelf
        if shelf is not None and self.config.origin.ledger and self._restarted_from is None:
            if not is_stored(me, shelf):
                keep_initial_state(self.trainee, shelf)
        return shelf

    @property
    def _restarted_from(self) -> Path | None:
        """The checkpoint of its own with which a job without a launcher continues. No other process joins
        such a run, and the next restart finds that checkpoint again, so it needs no copy."""
        is_restart = self._script.standalone is not None and self._resumption.continues
        return self._me.begin_with if is_restart else None

    def _open_feed(self, config: JobConfig) -> None:
        share = Share(self._me.replica, self._layout.batch_index, self._layout.batch_ranks)
        # Loaders keep their positions out of an object store, whose outage would stall them.
        folder = self._me.journals if is_url(self._me.checkpoints) else self._me.checkpoints
        if folder is not None and self.key:  # another job's stream may begin alike, and go on differently (!)
            folder /= f"data-{self.key}"
        self._feed.open(config, share, folder)

    def _settings(self, config: JobConfig, position: int) -> Settings:
        me = self._me
        journal = (
            None if me.journals is None else me.journals / f"{rank_name(me.replica, position)}-{me.life}.log"
        )
        return Settings(
            config,
            me.replica,
            position,
            me.life,
            me.store,
            me.token,
            me.interface,
            journal=journal,
            audit=self.audit,
            observe=me.observe,
            description=self._description,
            stateless=self._stateless,
            saves_initial=self._saves_initial,
            place=me.place,
            fallbacks=fallbacks(me, config, self._script.settings),
        )

    def works(self, until: int) -> Iterator[Work]:
        """Yield the warm-up, then join the job, and yield the work that the job assigns to this process."""
        return self._execution.works(self._works(until))

    def _works(self, until: int) -> Iterator[Work]:
        if 0 < until < self._branched_at:
            raise ConfigError(
                f"until is {until}, and the job begins at step {self._branched_at}, since steps count on "
                f"from its checkpoint: to train {until} more, write until={self._branched_at + until}"
            )
        if self._script.standalone is not None:
            until = self._script.standalone.begun.until or until
        yield from self._warming_up(until)
        for driver in self.drivers:  # the first one gets SIGTERM, which only a leader acts on
            driver.start(until)
        minutes = self.config.minutes_between_saves
        if minutes and self.drivers[0].rank.leader is not None and self.drivers[0].checkpoint_writer.keeps:
            SaveClock(self.drivers[0], minutes)
        works = self._ordered()
        if isinstance(self._feed, IteratedFeed) and self._execution.resumes:
            works = Seeker(self._feed, self.drivers[0]).works(works)
        while True:
            with record_function("fthsdp.wait"):
                work = next(works, None)
            if work is None:
                return
            if self._self_test is not None and work.plan is not None:
                self._self_test.before_step(work.plan)
            self._announce_update(work)
            yield work

    def _announce_update(self, work: Work) -> None:
        """Let the leader compare the settings of the coming update with those of the other replicas."""
        driver = self.drivers[0]
        plan = work.plan
        if driver.rank.leader is not None and plan is not None:
            settings = update_settings(self.trainee, self._script.hooks.lr, plan.base.step)
            event = UpdateKnown(
                plan, (*settings.items(), ("max_norm", repr(float(self._script.given.max_norm or 0))))
            )
            driver.loop.call(lambda: driver.handle(event))

    def _ordered(self) -> Iterator[Work]:
        return self.drivers[0].worker.works()

    def _warming_up(self, until: int) -> Iterator[Work]:
        """Yield the warm-up's work while as much memory is occupied as in a real step, and then free its
        gradients."""
        test = self._self_test
        done = []
        with nullcontext() if self.trainee.in_place else room_for_sums(self.trainee.place, self.config.ftar):
            for work in self._before_joining(until):
                done.append(work)
                yield from [work] if test is None else test.watching(work)
            for work in done:
                work.grads = []
            if test is not None and test.needs_second_pass():
                work = self._first_work()
                yield from test.watching(work)
                work.grads = []
        if test is not None:
            test.before_joining(self.drivers[0])

    def _before_joining(self, until: int) -> Iterator[Work]:
        if self._script.given.warm_up or self._self_test is not None:
            yield self._first_work()

    def _first_work(self) -> Work:
        config = self.config
        ranges = self._first_ranges(config.samples_per_step)
        head = self._resumption.found.head
        skips = head.steering.skips if head and self._resumption.joins else config.origin.skips
        ranges = Gaps(beginning(config).ledger, skips).around({0: ranges})[0]  # they may crash the script
        work = self._warm_up_work(config, ranges)
        work.scales = {} if takes_scales(self.trainee.place, config) else None
        return work

    def _first_ranges(self, samples: int) -> Ranges:
        """Return the samples that this replica would train first if it were alone. Replicas that compare
        their warm-ups all take those of replica 0."""
        c = self.config
        replica = self._me.replica if self._self_test is None else 0
        return assign(beginning(c).ledger, [replica], c.replicas, samples, c.max_stream_lag)[replica]

    def _warm_up_work(self, config: JobConfig, ranges: Ranges) -> Work:
        begins = beginning(config)
        grads = GradientBlocks(self.trainee.place, config.ftar.buckets).gradients()
        return Work(begins.lineage, begins.step, ranges, 0, grads, lambda work, bucket, event: None)

    def pause(self, paused: bool, final: bool = False) -> None:
        for driver in self.drivers:
            driver.pause(paused, final)

    def pause_watchdogs(self, paused: bool) -> None:
        for driver in self.drivers:
            driver.watchdog.paused = paused

    def failure_note(self) -> Callable[[BaseException], None]:
        """Return a function that holds the error with which this process ends against a candidate that has
        the present state. It outlives the job, so it does not refer to the model."""
        return partial(_note_failure, self._me.replica, self._blame_candidate())

    def _blame_candidate(self) -> Callable[[], object]:
        me, driver = self._me, self.drivers[0]
        state, folder = driver.device.state, driver.checkpoint_writer.folder
        if folder is None:
            return lambda: None
        candidate = folder / name_of(state.step, state.lineage, CANDIDATE)
        if state.step == self.config.origin.step and self._restarted_from is not None:
            return partial(failed_at, self._restarted_from, has_started_from=True)
        if self._script.standalone is not None:
            return partial(failed_at, candidate, has_started_from=False)
        at = Connect(str(me.store), self.config.job, me.token)
        blame = partial(replica_failed, at, folder.parent, me.replica, candidate_of(self._found_head))
        return lambda: blame() if candidate.exists() else None

    def abandon(self) -> None:
        """Shut the drivers down in the middle of a job that no other replica continues."""
        for driver in self.drivers:
            driver.is_retired = True
            driver.wait_for_readers()  # the script is about to change the state
            driver.stop()

    def stop(self) -> None:
        """Shut the drivers down after the last step, and print which step is saved.

        If the last step could not be saved, or the job was skipping updates, the process later exits with a
        failure status. Nothing is raised, so that the script can still export its model.
        """
        for driver in self.drivers:
            driver.stop()
        head = self.head
        if head is None:
            return
        leader = self.drivers[0].rank.leader
        if leader is not None and under_torchrun():  # our launcher says it in its own last lines
            if versions := mixed_versions(head, leader.session.client.members.records):
                say(versions)
        is_unsaved = self.config.save_last and saved_step(head) < head.end.step
        if failure := describe_saved(head) if is_unsaved else describe_skipping(head):
            say_error(f"replica {self._me.replica}: {failure}; the script goes on, and then fails")
            atexit.register(exit_at_once, FOR_GOOD)
        elif RankProcess.is_main(self) and not (self._script.standalone and self._me.checkpoints is None):
            inform(f"replica {self._me.replica}: the training has ended, and {describe_saved(head)}")

    @property
    def head(self) -> Head | None:
        """The latest head (the job's agreed state) seen here, or None unless this is the replica's leader."""
        leader = self.drivers[0].rank.leader if self.drivers else None
        return None if leader is None else leader.session.client.head

    def is_main(self) -> bool:
        """Return whether this is the one rank of the job that should export the model."""
        return trained_last(self.drivers[0]) if self.drivers else self.phase.is_main

    def is_main_after_break(self) -> bool:
        """Return whether this rank should export the model after a ``break``. It may wait for other
        replicas."""
        return is_last_to_leave(self.drivers[0], self.config.timeouts.round)

    def freeze_state(self) -> bool:
        """Make the drivers read a copy of the state from now on. Returns whether a copy was made."""
        if self.trainee.is_frozen or self._execution.state_digest:
            return False
        self.trainee.freeze()
        for driver in self.drivers:
            driver.wait_for_readers()
        return True


def _note_failure(replica: int, blame: Callable[[], object], error: BaseException) -> None:
    is_of_input = isinstance(error, ConfigError | SampleError) or is_storage_error(error)
    if isinstance(error, Exception) and not is_of_input:
        try:
            within(JOIN_S, blame)
        except (OSError, ValueError, Unreachable) as problem:
            say(f"replica {replica} cannot note its failure in the last checkpoint: {problem}")
