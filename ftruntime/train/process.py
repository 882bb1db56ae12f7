"""Makes a Trainer's process a member of the job: starts its driver, warms it up, and stops it.

``RankProcess`` runs one rank. ``shrink`` has subclasses for replicas that can continue with fewer GPUs.
"""

import atexit
import shlex
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from functools import partial

import msgspec
from torch.profiler import record_function

from ftruntime.checkpoints._earlier_runs import keep_finished
from ftruntime.checkpoints.catalogue import durable, recorded, step_in
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.object_path import is_url
from ftruntime.control.candidates import candidate_of, failed_at, replica_failed
from ftruntime.driver import Driver, Settings, Work
from ftruntime.driver.compute_memory import SharesLoopMemory
from ftruntime.driver.device.gradient_blocks import GradientBlocks, memory_of_sums, reserve_sums, takes_scales
from ftruntime.driver.process import FOR_GOOD
from ftruntime.driver.worker import Purpose
from ftruntime.health.failure_record import is_debugger_quit
from ftruntime.log.noted_config import CONFIG
from ftruntime.log.rank_files import rank_name
from ftruntime.observe import inform, say, say_error
from ftruntime.observe.status import mixed_versions
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.events import UpdateKnown
from ftruntime.protocol.going_back import describe_saved, describe_skipping, saved_step
from ftruntime.protocol.head import CANDIDATE, Head
from ftruntime.protocol.ledger import Ledger, assign, exhausted
from ftruntime.protocol.milestones import name_of
from ftruntime.protocol.plan import Plan, beginning
from ftruntime.protocol.skips import Gaps
from ftruntime.resume.alone import NAME_TRIALS
from ftruntime.resume.table import State
from ftruntime.seams import Ranges
from ftruntime.stores.query import Connect, Unreachable

from .admission._repeated_step import StepRecorder, StepTest
from .admission.coming_test import will_be_compared
from .checkpoints._shared_folder import OtherReplicas
from .configure import fallbacks
from .execution import Execution
from .feeds import Share
from .feeds.damage import SampleError, is_storage_error
from .feeds.indexed import IndexedFeed
from .feeds.iterated import IteratedFeed
from .loop.body import Body
from .loop.seeking import Seeker
from .membership._late_failure import fail_last
from .membership.environment import Environment, under_torchrun
from .membership.failure_report import BAD_INPUT, final_refusals
from .membership.main_rank import trained_last
from .membership.save_clock import SaveClock
from .membership.standalone import Standalone
from .model.accelerator import room_for_all_reduce
from .runs._miscount import restart_to_count
from .runs.schedule_length import last_step, refuse_short_schedule
from .runs.script_settings import update_settings
from .start_up import Entry, Script, StartUp, data_folder
from .state.trainee import TorchTrainee


class RankProcess:
    """Runs one rank of a replica. All ranks construct it and call its methods together. Raises ConfigError.

    updated, hooks:  the module that the optimizer updates, and the script's update hooks
    drivers:         one driver for each position that this process runs, the lowest first; empty if the job
                     has already finished this Trainer's phase of the script
    """

    body: Body
    entry: Entry
    config: JobConfig
    drivers: list[Driver]
    _recorder: StepRecorder | None = None
    _others: OtherReplicas | None = None
    _is_testing = False
    _has_sum_blocks = False
    _is_pause_prolonged = False
    _is_awaited = False  # in a pause, so that only a further fault leaves it steps to catch up
    _warm_up_sums_in: SharesLoopMemory | None = None  # see ``GradientBlocks.sums``

    def __init__(self, me: Environment, script: Script) -> None:
        self._me = me
        self._script = script
        self._layout = script.layout
        self._feed = script.feed
        self.updated = script.model
        self.hooks = script.hooks
        self.audit = script.given.audit

    def prepare(self, trainee: TorchTrainee, execution: type[Execution]) -> None:
        """Create ``body``, ``entry`` and ``drivers`` for ``trainee``."""
        self.trainee = trainee
        with final_refusals():  # the body checks that the model fits the mesh
            self.body = Body(trainee, self._layout, self._feed, self._script.form)
        self.entry = entry = StartUp(self._me, self._script, trainee).enter(self.body, execution)
        self._me = me = entry.me
        self.config = entry.config
        self.drivers = []
        if entry.execution is None:
            entry.phase.pass_over(trainee)
            return
        self._execution = entry.execution
        self.audit |= self._execution.audit
        if takes_scales(trainee.place, self.config) and me.layouts is None:
            trainee._narrow_buckets = self.body.gradients.narrow_buckets()
        self._open_feed(self.config)
        self.drivers = [self._execution.driver(self._settings(self.config, me.position), entry.shelf)]
        if me.journals is not None and me.position == 0 and entry.finished_job is not None:
            content = msgspec.json.encode(self.drivers[0].config)
            entry.finished_job.write(partial(durable, me.journals / CONFIG, content))

    def _open_feed(self, config: JobConfig) -> None:
        share = Share(self._me.replica, self._layout.batch_index, self._layout.batch_ranks)
        folder = data_folder(self._me.checkpoints, self.entry.key)
        if is_url(folder):  # loaders must not depend on an object store, whose outage would stall them
            self._feed.bucket, folder = folder, data_folder(self._me.journals, self.entry.key)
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
            description=self.entry.description,
            stateless=self.entry.stateless,
            saves_initial=self.entry.saves_initial,
            place=me.place,
            fallbacks=fallbacks(me, config, self._script.settings),
        )

    def works(self, until: int) -> Iterator[Work]:
        """Yield the warm-up, then join the job, and yield the work that the job assigns to this process."""
        standalone = self._script.standalone
        return self._execution.works(
            self._works_alone(standalone, until) if standalone else self._works(until)
        )

    def _works_alone(self, standalone: Standalone, until: int) -> Iterator[Work]:
        begun = standalone.begun
        until = begun.until or until
        if begun.step is not None:
            if begun.state is State.FINISHED and 0 < until < self.config.origin.step:
                raise begun.refusal(f"its until is {until}")
            self._is_testing = True
            test = StepTest(begun, self._me, self.body, self.trainee)
            yield from test.works(self.drivers[0].device.state, self._first_work)
            self._is_testing = False
        if begun.records_step and self.entry.shelf is not None:
            last = last_step(self.config, until)
            self._recorder = StepRecorder(standalone, self.trainee, self._me.position, last)
        for work in self._works(until):
            is_step = work.purpose is Purpose.STEP
            yield from self._recorder.watching(work) if self._recorder and is_step else [work]
            if is_step:
                standalone.trains_on()
        if self._recorder is not None:
            self._recorder.close(keeps_step=True)

    def note_left(self, is_break: bool) -> None:
        """Note for a restart without a launcher that the script has left its loop early."""
        if is_break and self.entry.finished_job is not None and not self._is_testing:
            self.entry.finished_job.left_loop(self.drivers[0].device.state.step)
        if (standalone := self._script.standalone) is None:
            return
        if self._recorder is not None:
            self._recorder.close(keeps_step=is_break)
        if not self._is_testing:
            standalone.note(left="break" if is_break else "error")
        elif is_break and not self._me.position:  # an exception cannot be raised at a break
            say_error(
                f"the script leaves its loop at a step that the job of {standalone.begun.begin_with} has "
                f"trained, so that may be another trial's: {NAME_TRIALS}; the script goes on, and then fails"
            )
            atexit.register(fail_last, BAD_INPUT)

    def _works(self, until: int) -> Iterator[Work]:
        branched_at = self.entry.branched_at
        if 0 < until < branched_at:
            raise ConfigError(
                f"until is {until}, and the job begins at step {branched_at}, since steps count on "
                f"from its checkpoint: to train {until} more, write until={branched_at + until}"
            )
        if self.entry.begins_job:
            first, end = self.config.origin.step, last_step(self.config, until)
            update_settings(self.trainee, self._script.hooks.lr, first)  # refuses one that sets the rate
            refuse_short_schedule(self.trainee.schedulers, self._script.hooks.lr, first, end)
        if (finished_job := self.entry.finished_job) is not None:
            if finished_job.ledger and exhausted(finished_job.ledger, self.config.stream_ends):
                self._check_count(finished_job.ledger)
            if not finished_job.begin_loop(self.config, until):
                self.entry = self.entry._replace(self_test=None)  # it would store its baseline
                yield from self._warming_up(until, None)  # the code after the loop may use its variables
                self.trainee.content.optimizer.forget_unread()
                self.body.gradients.reshard()
                self.drivers[0].device.state.step = finished_job.stay_out()
                return
        sums_in = None if self.trainee.in_place else memory_of_sums(self.trainee.place, self.config)
        self._has_sum_blocks = sums_in is not None
        yield from self._warming_up(until, sums_in)
        self.trainee.content.optimizer.forget_unread()
        for driver in self.drivers:  # the first one gets SIGTERM, which only a leader acts on
            driver.start(until)
        minutes = self.config.minutes_between_saves
        if minutes and self.drivers[0].rank.leader is not None and self.drivers[0].checkpoint_writer.keeps:
            SaveClock(self.drivers[0], minutes)
        works = self._ordered()
        feed = self._feed
        if isinstance(feed, IteratedFeed | IndexedFeed) and feed.seeks and self._execution.resumes:
            seeker = Seeker(feed, self.drivers)
            works, self._is_awaited = seeker.works(works), seeker.is_needed
        while True:
            with record_function("fthsdp.wait"):
                work = next(works, None)
            if work is None:
                return
            if (plan := work.plan) is not None:
                if self.entry.self_test is not None:
                    self.entry.self_test.before_step(plan)
                if isinstance(self._feed, IndexedFeed) and self._feed.reuses_count:
                    self._check_count(plan.result().ledger)
                self._check_folder(plan)
                self._announce_update(plan)
            if sums_in is not None:
                sums_in.note_loop_stream()
            yield work

    def _check_folder(self, plan: Plan) -> None:
        """Only a job's first step counts, since a spare without the mount fails only its own saves."""
        me, shelf = self._me, self.entry.shelf
        if self._others is None and shelf is not None:
            saves = self.config.save_last or self.config.checkpoint_every or self.config.minutes_between_saves
            is_first = plan.base.step == 0 or (
                self.entry.begins_job and plan.base.step == self.config.origin.step
            )
            looks = saves and is_first and not (me.position or is_url(me.checkpoints))
            others = [one.replica for one in plan.contributors if looks and one.replica != me.replica]
            self._others = OtherReplicas(shelf.folder, others)
        if self._others is not None:
            self._others.check()

    def _check_count(self, ledger: Ledger) -> None:
        if isinstance(self._feed, IndexedFeed) and self._feed.is_miscounted(ledger):
            restart_to_count(self._me, self.entry.key, self._feed.state.counted)

    def _announce_update(self, plan: Plan) -> None:
        """Let the leader compare the settings of the coming update with those of the other replicas."""
        driver = self.drivers[0]
        if driver.rank.leader is not None:
            settings = update_settings(self.trainee, self._script.hooks.lr, plan.base.step)
            event = UpdateKnown(
                plan, (*settings.items(), ("max_norm", repr(float(self._script.given.max_norm or 0))))
            )
            driver.loop.call(lambda: driver.handle(event))

    def _ordered(self) -> Iterator[Work]:
        return self.drivers[0].worker.works()

    def _warming_up(self, until: int, sums_in: SharesLoopMemory | None) -> Iterator[Work]:
        """Yield the warm-up's work while as much memory is occupied as in a real step, and then free its
        gradients."""
        test = self.entry.self_test
        done = []
        if sums_in is not None:
            sums_in.note_loop_stream()
            # The passes that test a replica run while it catches up, beside all buffers of a round.
            self._warm_up_sums_in = None if will_be_compared(self.entry) else sums_in
        ftars = [driver.config.ftar for driver in self.drivers]
        room = room_for_all_reduce(self.trainee.place, ftars, with_sums=self._warm_up_sums_in is None)
        with nullcontext() if self.trainee.in_place else room:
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
        if self._script.given.warm_up or self.entry.self_test is not None:
            yield self._first_work()

    def _first_work(self) -> Work:
        config = self.config
        ranges = self._first_ranges(config.samples_per_step)
        skips = self.entry.skips
        ledger = self._feed.warm_up_ledger(beginning(config).ledger)
        ranges = Gaps(ledger, skips).around({0: ranges})[0]  # they may crash the script
        work = self._warm_up_work(config, ranges)
        work.scales = {} if takes_scales(self.trainee.place, config) else None
        return work

    def _first_ranges(self, samples: int) -> Ranges:
        """Return the samples that this replica would train first if it were alone. Replicas that compare
        their warm-ups all take those of replica 0."""
        c = self.config
        replica = self._me.replica if self.entry.self_test is None else 0
        ledger = self._feed.warm_up_ledger(beginning(c).ledger)
        return assign(ledger, [replica], c.replicas, samples, c.max_stream_lag)[replica]

    def _warm_up_work(self, config: JobConfig, ranges: Ranges) -> Work:
        begins = beginning(config)
        trainee = self.trainee
        sizes, narrow = config.ftar.buckets, trainee._narrow_buckets
        grads = GradientBlocks(trainee.place, sizes, narrow, self._warm_up_sums_in).gradients()
        return Work(begins.lineage, begins.step, ranges, 0, grads, _reserve_as_a_step_does)

    def pause(self, paused: bool, final: bool = False) -> None:
        for driver in self.drivers:
            driver.pause(paused, final)

    def begin_pause(self) -> None:
        if not self._is_pause_prolonged:
            self.pause(True)
        self._is_pause_prolonged = False

    def end_pause(self, work: Work) -> None:
        """Rejoin the job after a pause in the body of ``work``, or leave that to ``end_pass``. The buffers
        with which a GPU catches up may not fit beside the activations of the rest of the step."""
        if self._has_sum_blocks and work.purpose is Purpose.STEP and not self._is_awaited:
            self._is_pause_prolonged = True
        else:
            self.pause(False)

    def end_pass(self) -> None:
        if self._is_pause_prolonged:
            self._is_pause_prolonged = False
            self.pause(False)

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
        if state.step == self.config.origin.step and self.entry.restarted_from is not None:
            return partial(failed_at, self.entry.restarted_from, has_started_from=True)
        if self._script.standalone is not None:
            return partial(failed_at, candidate, has_started_from=False)
        at = Connect(str(me.store), self.config.job, me.token)
        blame = partial(replica_failed, at, folder.parent, me.replica, candidate_of(self.entry.found_head))
        return lambda: blame() if candidate.exists() else None

    def resumes_at(self) -> str:
        """Return a clause for an error of the loop, which says from where the next start continues."""
        driver, step = self.drivers[0], self.config.origin.step
        if self.entry.shelf is None:
            return f"; it has no checkpoints, and so begins at step {step} again"
        folder = self.entry.shelf.folder
        with suppress(OSError):
            step = max(map(step_in, within(JOIN_S, partial(recorded, folder))), default=step)
        if not driver.state_damage():  # the last replica saves after an error
            step = max(step, driver.device.state.step)
        if self._script.standalone is None or step == self.config.origin.step:
            return f"; it then continues from step {step}"
        checkpoint = f"{shlex.quote(str(folder))}/step-{step}-*"
        return f"; to continue from step {step}, set FTHSDP_BEGIN_WITH to the checkpoint {checkpoint}"

    def keep_last_checkpoint(self) -> None:
        """Exempt the checkpoint of the present state from rotation, since the script has finished with it."""
        driver = self.drivers[0]
        state, folder = driver.device.state, driver.checkpoint_writer.folder
        if folder is not None and driver.rank.leader is not None:
            keep_finished(folder, state.step, state.lineage, self.head)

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
        if head.until != head.goal and self.entry.finished_job is not None:
            self.entry.finished_job.stopped(head.end.step)
        is_unsaved = self.config.save_last and saved_step(head) < head.end.step
        if head.stored(head.end.lineage) and RankProcess.is_main(self):
            self.keep_last_checkpoint()
        if is_unsaved:  # not in the last line, which the launcher quotes when another replica may have saved
            say_error(f"replica {self._me.replica}: {describe_saved(head)}")
        if failure := "the last step was not saved in time" if is_unsaved else describe_skipping(head):
            say_error(f"replica {self._me.replica}: {failure}; the script goes on, and then fails")
            atexit.register(fail_last, FOR_GOOD)
        elif RankProcess.is_main(self) and not (self._script.standalone and self._me.checkpoints is None):
            inform(f"replica {self._me.replica}: the training has ended, and {describe_saved(head)}")

    @property
    def head(self) -> Head | None:
        """The latest head (the job's agreed state) seen here, or None unless this is the replica's leader."""
        leader = self.drivers[0].rank.leader if self.drivers else None
        return None if leader is None else leader.session.client.head

    def is_main(self) -> bool:
        """Return whether this is the one rank of the job that should export the model."""
        return trained_last(self.drivers[0]) if self.drivers else self.entry.phase.is_main

    def freeze_state(self) -> bool:
        """Make the drivers read a copy of the state from now on. Returns whether a copy was made."""
        if self.trainee.is_frozen or self._execution.state_digest:
            return False
        self.trainee.freeze()
        for driver in self.drivers:
            driver.wait_for_readers()
        return True


def _reserve_as_a_step_does(work: Work, bucket: int, event: object) -> None:
    reserve_sums(work.grads, bucket, event)


def _note_failure(replica: int, blame: Callable[[], object], error: BaseException) -> None:
    is_of_input = isinstance(error, ConfigError | SampleError) or is_storage_error(error)
    if isinstance(error, Exception) and not (is_of_input or is_debugger_quit(error)):
        try:
            within(JOIN_S, blame)
        except (OSError, ValueError, Unreachable) as problem:
            say(f"replica {replica} cannot note its failure in the last checkpoint: {problem}")
