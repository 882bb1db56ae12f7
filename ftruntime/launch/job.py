"""Runs one launched job: its folder, its store, and its replicas on this machine or on nodes
(docs/cluster.md)."""

import contextlib
import itertools
import math
import os
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from ftruntime.checkpoints import inventory
from ftruntime.checkpoints._earlier_runs import keep_finished
from ftruntime.checkpoints.catalogue import BadCheckpoint, folder_of
from ftruntime.checkpoints.deadline import JOIN_S, request, within
from ftruntime.checkpoints.jobs import withdraw_note
from ftruntime.checkpoints.notes import read_note
from ftruntime.checkpoints.object_path import is_url, location
from ftruntime.checkpoints.phase_ends import STOPPED
from ftruntime.checkpoints.runs import run_of
from ftruntime.checkpoints.unlisted import with_unlisted
from ftruntime.compat.torch_version import require_torch
from ftruntime.driver.journal import LAUNCHER, Journal
from ftruntime.health.failure_record import _JOB_FINISHED, JOB_REFUSED
from ftruntime.health.limits import HANG_S, hang_seconds, log_bytes, notice_seconds
from ftruntime.log.noted_config import CONFIG, has_config, noted_config
from ftruntime.observe import inform, log_as, say, say_error
from ftruntime.observe._uncheckable import check_refusal, loss_in
from ftruntime.observe.disk import full_disk
from ftruntime.observe.sample_log import describe_samples, log_failed_step
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.going_back import saved_step
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Replica
from ftruntime.protocol.store import View
from ftruntime.resume.first_checkpoint import (
    find,
    first_checkpoint,
    forget_lost_store,
    has_run,
    loses_nothing,
    names_newest,
    refuse_live_folder,
)
from ftruntime.stores import Where, where
from ftruntime.stores.claim import Claim, InUse
from ftruntime.stores.query import Connect, Unreachable, kept_token, look
from ftruntime.system.file_limit import raise_file_limit
from ftruntime.wire import Endpoint, Loop, PeerIdentity, checked_token, local_address
from ftruntime.wire.ends import family

from ..control.candidates import candidate_of, replica_failed
from ..control.preflight import refuse_second
from ._continuity import Continuity
from ._store_history import watch_history
from .hosts import Hosts
from .job_state import Absences, await_view, count_lives_from, has_lost_store, is_empty, read_head
from .launcher import Launcher
from .nodes.node_pool import NodePool
from .nodes.roll_call import RollCall, listen_error
from .ranks.error_output import ErrorOutput
from .ranks.families import Families
from .ranks.local_host import LocalHost
from .ranks.local_ranks import JobSpec, StartRank, check_script, starter_of
from .ranks.parent_death import bound
from .ranks.signals import after_last_save, on_notice
from .ranks.torchrun import RankLogs, Torchrun
from .ranks.warm_ranks import WarmRanks
from .resume import RECORDS, begin_launch, checked_words, end_launch, next_arguments
from .rules.failure import Ended
from .rules.job_view import JobView, ReplicaView
from .rules.outcome import Interruption, LastFacts, has_succeeded, loses_steps, outcome
from .rules.supervisor import FINAL, Limits, ProcessState
from .store import SupervisedStore
from .terms import Term

MARGIN_S: Final = 2.0  # after the ranks' own time limit for a notice
PRINTERS: Final = {"info": inform, "warning": say, "error": say_error}
REVIEW_S: Final = 1.0  # interval between checks whether the job can go on
UNLIKE_TORCHRUN: Final = (
    "unlike torchrun, the launcher restarts a script that resumes, ends one that is idle, and kills what a "
    "failed one has started; docs/unchanged-script.md in fthsdp's sources lists all differences"
)


@dataclass(frozen=True)
class Options:
    """The options of ``fthsdp launch``. Its help text in ``command.py`` explains each one."""

    command: tuple[str, ...] = ()
    replicas: int = 1
    ranks: int = 1
    folder: Path = Path("run")
    begin_with: Path | None = None
    job: str = "job"
    store: str = ""
    store_port: int = 0
    history: bool = False
    rest: float | None = None
    tries: int | None = None
    ranks_per_node: int = 0
    interface: str = ""
    port: int = 29650
    on_gpu_loss: str = "restart"
    checkpoints: str = ""
    min_replicas: int = 0  # the MIN of --replicas MIN:MAX
    max_restarts: int | None = None
    torchrun: Torchrun | None = None
    any_folder: bool = False  # if ``folder`` is taken, a numbered one beside it will do
    resume: str = ""
    keeps_replicas: bool = False  # a stored job's number takes the place of ``replicas``
    is_default_folder: bool = False  # the user has not named ``folder``
    script: tuple[str, ...] = ()  # the command, also if this host's own node runs it


class LaunchedJob:
    """A job that this process launches and supervises. ``start_rank``, if given, starts each rank's process;
    by default ranks are forked from a *warm* process, which has done their imports.

    The constructor raises ConfigError for bad options, and OSError if the folder or a port cannot be used.
    """

    _term: Term | None = None

    def __init__(self, options: Options, start_rank: StartRank | None = None) -> None:
        log_as("launcher")
        external = where(options.store) if options.store else None
        if external is None and os.environ.get("FTHSDP_STORE"):
            say("FTHSDP_STORE is ignored, because the launcher serves a store: name another with --store")
        _check(options)
        raise_file_limit()  # for nodes, and for clients of the meeting points
        self._address = local_address(options.interface)
        self._notice_s = notice_seconds()
        line = options.torchrun
        self._master = line.master if line else None
        self._logs = RankLogs(line) if line and not options.ranks_per_node else None
        folder, self._claim = _claim_folder(options)
        self._options = options = replace(options, folder=folder)
        began_s = time.monotonic()
        self._is_superseded = self._has_joined = self._has_said_quorum = False
        with contextlib.ExitStack() as on_error:
            on_error.callback(self._claim.close)
            refuse_live_folder(folder, options.checkpoints)
            if options.resume:
                script, has_lives = options.script or options.command, (folder / "lives").exists()
                begin_launch(options.resume, script, folder, has_lives, options.is_default_folder)
            begin_with = self._open_folder(external)
            if options.keeps_replicas and (stored := _stored_replicas(options, self._checkpoints)) > 1:
                inform(f"the job keeps its {stored} replicas; --replicas changes that")
                self._options = options = replace(options, replicas=stored, torchrun=None)
                line = self._master = self._logs = None
                _check(options)
            on_error.pop_all()
        key = checked_token(self._token)
        self._reserved_port: socket.socket | None = None
        self._store_port = 0 if external else self._choose_store_port()
        store = external or Where((Endpoint(self._address, self._store_port),))
        self._spec = _job_spec(options, store, begin_with, self._checkpoints)
        self._loop = Loop()
        self._families = Families(self._loop)
        self._errors = ErrorOutput(self._loop, folder / "errors", options.history)
        self._warm = WarmRanks(self._loop, options.command, start_rank or starter_of(line))
        self._view = view = JobView(
            range(options.replicas),
            options.ranks,
            _limits(options),
            options.rest,
            min_replicas=options.min_replicas,
            adopts=self._adopts,
            shrinks=self._spec.shrinks,
        )
        self._supervisor = view.supervisor
        self._hosts = self._listen_for_nodes(key) if options.ranks_per_node else self._local_host()
        self._continuity = Continuity(folder, self._checkpoints, begin_with, self._term is not None)
        self._at = Connect(str(store), options.job, self._token)
        journal = Journal(folder / "journals" / LAUNCHER, math.inf if options.history else log_bytes())
        callbacks = self._changed, self._joined, self._resume_arguments
        self._launcher = Launcher(self._loop, view, self._hosts, self._at, folder, journal, *callbacks)
        self._reporter = self._launcher.reporter
        if self._term is not None and self._term.number:
            self._reporter.lost_time.waited_to_start(time.monotonic() - began_s)
        self._view.config = _noted_config(options)
        self._loop.after(REVIEW_S, self._review)
        # A late save of an earlier term must not keep this one from beginning.
        is_new_term = self._term is not None and not self._adopts
        founds = not self._is_refilled and (
            is_new_term or loses_nothing(folder, self._checkpoints, begin_with)
        )
        self._absences = Absences(self._loop, self._at, view, founds)
        self._interruption = Interruption()
        self.status = 1  # with which the command exits
        self._at.write(folder)
        # The store comes last, so that no error leaves it running.
        self._store = None if external else self._supervise_store()

    def _open_folder(self, external: Where | None) -> str:
        """Prepare the job's folder, and return the checkpoint with which the job begins, or "". Also find
        out whether this launcher ``_adopts`` ranks, and whether the store ``_is_refilled`` by those."""
        options = self._options
        folder, lives = options.folder, options.folder / "lives"
        self._checkpoints = _reach_checkpoints(options)
        # The same at each start: an external store knows the job by it.
        earlier_token = kept_token(folder, options.job)
        self._token = os.environ.get("FTHSDP_TOKEN") or earlier_token or secrets.token_hex(16)
        key = checked_token(self._token)
        if options.ranks_per_node and is_url(self._checkpoints):
            self._term = Term(folder, self._checkpoints, options.job, str(options.begin_with or ""))
            if self._term.number and not lives.exists():
                self._roll_call().await_last_saves(self._term, self._notice_s + MARGIN_S)
        # The ranks of a script without a Trainer do not outlive those on the launcher's host.
        may_live_on = bool(options.ranks_per_node) and not (options.torchrun and options.torchrun.is_plain)
        self._adopts = may_live_on and lives.exists()
        if external and not (self._adopts and earlier_token == self._token):
            refuse_second(external, key, options.job)
        view = await_view(external, key, options.job) if external else None
        self._settle_lost_store(view, has_token=earlier_token in ("", self._token))
        (folder / "journals").mkdir(exist_ok=True)
        given = None if options.begin_with is None else location(options.begin_with)
        given_to = self._term.given_to if self._term else ()
        begin_with = first_checkpoint(folder, self._checkpoints, given, given_to)
        if view and view.head and not lives.exists():
            count_lives_from(view.head, lives)
        return begin_with

    def _settle_lost_store(self, external: View | None, has_token: bool) -> None:
        """If the store has lost the job, continue from the checkpoints, unless ranks on nodes have outlived
        it. They refill it if this launcher ``has_token`` that they know."""
        folder = self._options.folder
        if not self._adopts:
            self._is_refilled = False
            if external is None or is_empty(external):
                forget_lost_store(folder, self._checkpoints, self._options.store)
            return
        self._is_refilled = is_empty(external) and has_run(folder) if external else has_lost_store(folder)
        if self._is_refilled and not (has_token and self._roll_call().finds_ranks()):
            forget_lost_store(folder, self._checkpoints, self._options.store)
            self._adopts = self._is_refilled = False

    def _roll_call(self) -> RollCall:
        who = self._term.identity if self._term else PeerIdentity("launcher", self._options.job)
        return RollCall(Endpoint(self._address, self._options.port), checked_token(self._token), who)

    def _joined(self) -> None:
        if self._has_joined:
            return
        self._has_joined = True
        watch_history(where(self._spec.store), self._options.folder / "journals")
        # Ranks write their configuration before they register, but a node may have yet to send it.
        if not self._hosts.lacks_journals or has_config(self._options.folder / "journals"):
            self._read_config()

    def _read_config(self) -> None:
        self._view.config = _noted_config(self._options)
        if self._options.replicas > 1 and self._has_joined and not self._has_said_quorum:
            self._has_said_quorum = True
            needed = self._view.config.min_replicas
            quorum = "1 replica is" if needed == 1 else f"{needed} replicas are"
            inform(f"training continues while at least {quorum} up (min_replicas is {needed})")

    def run(self) -> bool:
        """Supervise the job until it ends or is interrupted. Returns whether it has trained to the end."""
        options = self._options
        inform(
            f"launching {options.replicas} replica{'s' * (options.replicas > 1)} x {options.ranks} "
            f"rank{'s' * (options.ranks > 1)} as {options.job!r}; logs in the folder {options.folder}, "
            f"checkpoints in {self._checkpoints}, consensus store at {self._spec.store}"
        )
        if self._spec.is_plain:
            inform(UNLIKE_TORCHRUN)
        if options.history and (loss := loss_in(options.folder / "journals")) is not None:
            why = check_refusal(loss, self._checkpoints, not options.store)
            say(f"--history comes too late for `fthsdp check` of this job, because {why}")
        on_notice(self._loop, self._signalled, options.torchrun.signal_numbers if options.torchrun else ())
        if self._term is not None:
            self._term.watch(lambda host: self._loop.call(partial(self._superseded, host)))
        try:
            self._loop.run()
            if not self._is_superseded:
                self._conclude()
        finally:
            for part in (
                self._absences,
                self._launcher,
                self._families,
                self._warm,
                self._store,
                self._errors,
                self._logs,
                self._reserved_port,
                self._term,
            ):
                if part is not None:
                    part.close()
            is_refused = self._supervisor.progress.has_different_data or self._is_refused(JOB_REFUSED)
            if is_refused and self._view.head is None:
                # The job never began, and the mended script must not be held to its old settings or data.
                (options.folder / "journals" / CONFIG).unlink(missing_ok=True)
            self._claim.close()
        return self.status == 0

    # -- the store -----------------------------------------------------------------------------

    def _choose_store_port(self) -> int:
        if self._options.store_port:
            return self._options.store_port
        if self._options.ranks_per_node and self._master is None:
            return self._options.port + 1  # fixed, because ranks on nodes outlive this process
        # Bound without listening: the store can bind the port too, and no other socket is given it.
        self._reserved_port = reserved = socket.socket(family(self._address))
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((self._address, 0))
        return int(reserved.getsockname()[1])

    def _supervise_store(self) -> SupervisedStore:
        return SupervisedStore(
            self._loop,
            self._start_store,
            self._supervisor.tries,
            lambda: full_disk(self._options.folder) or self._errors.last("store"),
            lambda reason: self._give_up(f"the job has failed: its store is {reason}"),
        )

    def _start_store(self, life: int) -> subprocess.Popen[bytes]:
        options = self._options
        command = [sys.executable, "-m", "ftruntime.stores.serve", "--folder", str(options.folder / "store")]
        command += ["--job", options.job, "--interface", self._address, "--port", str(self._store_port)]
        command += ["--history"] if options.history else []
        job_id = self._term.job_id if self._term else ""
        with self._errors.file("store", life) as stderr:
            return subprocess.Popen(
                bound(command),
                env={**os.environ, "FTHSDP_TOKEN": self._token, "FTHSDP_JOB_ID": job_id},
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                start_new_session=True,
            )

    # -- replicas ------------------------------------------------------------------------------

    def _local_host(self) -> Hosts:
        parts = self._options.command, self._errors, self._warm, self._families, self._logs
        return LocalHost(self._loop, self._spec, self._token, self._address, *parts)

    def _listen_for_nodes(self, key: bytes) -> Hosts:
        at = Endpoint(self._address, self._options.port)
        try:
            pool = NodePool(
                self._loop,
                at,
                key,
                self._spec,
                self._store_port,
                self._view,
                lambda work: self._launcher.adopt(work),  # which is made after its hosts
                self._read_config,
                self._term.identity if self._term else None,
            )
        except OSError as error:
            raise listen_error(at, error) from None
        inform(f"run on each host: fthsdp node {at} --job {shlex.quote(self._options.job)} -- SCRIPT")
        return pool

    def _resume_arguments(self) -> tuple[str, ...]:
        given, script = self._options, self._supervisor.script
        return next_arguments(given.resume, given.command, given.folder, script) if given.resume else ()

    def _changed(self, replica: ReplicaView) -> None:
        view, state = self._view, replica.state
        if state in (ProcessState.RESTING, ProcessState.AWAY):
            self._doubt_candidate(replica.number)
        is_over = view.all_are(*FINAL) or (self._supervisor.is_ending and not view.busy)
        # Without a last save: whatever the other replicas have trained follows the refused script.
        if is_over or self._is_refused(JOB_REFUSED):
            self._stop()
        elif state is not ProcessState.RUNNING:
            if state in FINAL:  # a later phase of the script may need another number
                view.config = _noted_config(self._options)
            self._end_if_stuck()
            if state is ProcessState.AWAY and not self._supervisor.is_ending:
                self._offer_revival(replica.number)

    def _offer_revival(self, replica: Replica) -> None:
        """Say how to get back a replica that has failed for good, while the others train on."""
        head, failure = self._view.head, self._supervisor[replica].life.failure
        if head is None or head.finished or failure is None:
            return
        tell = f"fthsdp tell {shlex.quote(str(self._options.folder))}"
        remedy = "When the cause is mended, run"
        if failure.samples:
            step = failure.step + 1
            log_failed_step(self._options.folder / "journals", step, failure.samples)
            remedy = f"If {describe_samples(failure.samples)} are the cause, run `{tell} skip {step}` and"
        revive = f"{tell} revive --replica {replica}"
        say_error(f"replica {replica} stays out; the job goes on if another can train. {remedy} `{revive}`")

    def _doubt_candidate(self, replica: Replica) -> None:
        """Hold a script's exit status against a candidate, as its ranks do with an exception."""
        life, head = self._supervisor[replica].life, self._view.head
        has_exited = life.end and life.end.how is Ended.ERROR and not (life.end.record or life.end.for_good)
        if not (has_exited and life.failure and life.incarnation and head and candidate_of(head)):
            return
        is_restarted = not any(map(head.current, head.end.contributors))
        started_from = candidate_of(head) if is_restarted else ""
        try:
            within(JOIN_S, partial(replica_failed, self._at, self._checkpoints, replica, started_from))
        except (OSError, ValueError, Unreachable) as error:
            say(f"the failure of replica {replica} cannot be noted in the last checkpoint: {error}")

    def _review(self) -> None:
        self._loop.after(REVIEW_S, self._review)
        self._end_if_stuck()
        self._reporter.hand_over(self._continuity)

    def _is_refused(self, kind: str) -> bool:
        ends = [replica.status.life.end for replica in self._view]
        return any(end and end.record and end.record.kind == kind for end in ends)

    def _end_if_stuck(self) -> None:
        # The settings may be those of an earlier launch, which had more replicas.
        needed = min(self._view.config.min_replicas, self._options.replicas)
        if why := self._supervisor.cannot_go_on(needed, self._loop.now()):
            self._give_up(f"the job cannot go on: {why}")

    # -- the end -------------------------------------------------------------------------------

    def _give_up(self, reason: str) -> None:
        say_error(reason)
        if not self._supervisor.is_ending:
            self._interruption.gave_up = reason
            self._interrupted()

    def _superseded(self, host: str) -> None:
        """End at once, and leave the nodes to the next launcher. That one waits for a last save."""
        if not (self._supervisor.is_ending or self._is_superseded):
            reason = f"a launcher on {host} has taken over the job in {self._checkpoints}, so this one ends"
            say_error(reason)
            self._reporter.launch_ended("failed", reason)
            self._is_superseded = True
            self._loop.stop()

    def _signalled(self, insists: bool, number: int) -> None:
        self._interruption.was_signalled = True
        self._continuity.sign.leave()
        is_first = not self._supervisor.is_ending
        if insists or is_first:
            self._interrupted(number)
        if is_first:
            self._interruption.asked_to_stop = reason = f"the launcher got {signal.Signals(number).name}"
            self._reporter.stopping(reason, is_preempted=number != signal.SIGINT)
            if number != signal.SIGINT:
                self._reporter.hand_over(self._continuity)

    def _interrupted(self, number: int = signal.SIGTERM) -> None:
        self._interruption.is_early |= not self._view.all_are(ProcessState.DONE)
        if self._supervisor.is_ending or not (self._view.busy and self._notice_s):
            self._stop()
            return
        self._launcher.give_notice(number)
        if self._term is not None:
            self._term.announce("saving")
        what = (
            f"the script gets {signal.Signals(number).name} and must end within {self._notice_s:g} s"
            if self._supervisor.script.is_plain
            else "the job saves its state and ends"
        )
        inform(f"{what}; interrupt again to end it now")
        after_last_save(self._loop, self._notice_s + MARGIN_S, self._supervisor.is_saving, self._stop)

    def _stop(self) -> None:
        self._supervisor.end_job()
        self._hosts.finish(0 if has_succeeded(self._view, self._interruption) else 1)

    def _conclude(self) -> None:
        """Leave the job to the next launcher, and say how this launch has ended."""
        options, view = self._options, self._view
        succeeded = has_succeeded(view, self._interruption)
        self._launcher.end_unreported_lives()
        self._reporter.hand_over(self._continuity, is_last=True)  # a successor reads it once the term ends
        self._continuity.close()
        if self._term is not None:
            self._term.announce("open" if view.busy else "ended")
        self._errors.forward()
        if succeeded:
            self._families.release()
        # Leave no trace of a launch that the job has refused, or that has ended without training.
        if self._is_refused(_JOB_FINISHED) or succeeded:
            with contextlib.suppress(OSError):
                request(partial(withdraw_note, self._checkpoints, self._spec.job_id))
        if options.resume:
            end_launch(options.resume, options.folder, succeeded)
        # A short job may end before this process hears from the store, so the folder is checked too.
        has_joined = view.head is not None or has_config(options.folder / "journals")
        has_joined |= bool(self._spec.begin_with)  # ranks with nothing to train may stay out of the store
        head = self._last_head(has_joined, succeeded)
        if goodput := self._reporter.lost_time.summary():
            inform(goodput)
        status: dict[str, Any] = {}
        if head and (options.replicas > 1 or loses_steps(view, self._interruption, head)):
            with contextlib.suppress(Unreachable):
                status = look(self._at)
        is_by_script = head is not None and not succeeded and self._script_has_stopped(head)
        end = outcome(
            view, self._interruption, LastFacts(options.folder, head, status, has_joined, is_by_script)
        )
        self.status = end.status
        self._reporter.launch_ended(end.state, end.reason, head)
        if end.failed_step:
            log_failed_step(options.folder / "journals", end.failed_step, self._supervisor.progress.samples)
        for level, line in end.lines:
            PRINTERS[level](line)

    def _last_head(self, has_joined: bool, succeeded: bool) -> Head | None:
        """Return the last head with all its checkpoints, and note what later launches must know of it."""
        folder, is_plain = self._options.folder, self._supervisor.script.is_plain
        # Without a Trainer, the read gives the store time to keep the last reports before it is killed.
        head = (read_head(self._at) or self._view.head) if has_joined or is_plain else None
        if head is None or is_plain:
            return None
        unexported = "yes" if head.finished and not succeeded else ""  # the script may then be mended
        with contextlib.suppress(OSError):
            if (self._has_joined or succeeded) and inventory.read_launch(folder).unexported != unexported:
                inventory.note_launch(folder, unexported=unexported)
        run = folder_of(self._checkpoints, head.chain[0].lineage)
        with contextlib.suppress(OSError, ConfigError):
            head = within(JOIN_S, partial(with_unlisted, self._view.config, head, run))
        # The ranks do this too, but not after sys.exit(0), or if SIGTERM ends them at the last step.
        has_stayed_out = self._view.head is not None and not self._has_joined
        if (succeeded and not has_stayed_out) or (head.finished and saved_step(head) >= head.end.step):
            last = head.checkpoints[-1] if head.checkpoints else head.chain[0]
            keep_finished(run, last.step, last.lineage, head)
        return head

    def _script_has_stopped(self, head: Head) -> bool:
        note = folder_of(self._checkpoints, head.chain[0].lineage) / STOPPED
        with contextlib.suppress(OSError, ConfigError):
            if head.finished and head.steering.goal is not None:
                return within(JOIN_S, partial(read_note, note, int)) == head.until
        return False


def _reach_checkpoints(options: Options) -> Path:
    """Choose the checkpoint location, test it and return it. Raises ConfigError if a file system does not
    answer in time; object stores have their own timeouts."""
    reach = partial(
        inventory.choose_checkpoints, options.folder, options.checkpoints, options.command, options.job
    )
    place = location(options.checkpoints) if options.checkpoints else inventory.checkpoints_of(options.folder)
    if is_url(place):
        return reach()
    try:
        return request(reach)
    except TimeoutError as error:
        raise ConfigError(f"checkpoints cannot be kept in {place}: {error}; check its mount") from None


def _stored_replicas(options: Options, checkpoints: Path) -> int:
    """Return the number of replicas of the job that this launch continues, or 0 if there is none."""
    if options.resume:
        return 0
    is_plain = options.torchrun is not None and options.torchrun.is_plain
    if not is_plain and (noted := noted_config(options.folder / "journals")):
        return noted.replicas
    with contextlib.suppress(BadCheckpoint):  # its ranks report that
        last = find(options.folder, checkpoints).checkpoint
        run = run_of(location(last)) if last else None
        # The default folder may hold another script's job, which is nothing to a script without a Trainer.
        if run and (not is_plain or (run.program and run.program.main == Path(options.command[0]).name)):
            return run.config.replicas
    return 0


def _limits(options: Options) -> Limits:
    hang_s = hang_seconds()
    limits = Limits(options.tries, options.max_restarts, hang_s, notice_seconds(), hosts_s=hang_s)
    if (line := options.torchrun) is None:
        return limits
    first_s = line.join_s or max(hang_s, HANG_S)
    return limits._replace(hosts_s=line.join_s or hang_s, first_hosts_s=first_s, is_plain=line.is_plain)


def _claim_folder(options: Options) -> tuple[Path, Claim]:
    """Lock the job's folder, and return it with its lock. Raises OSError."""
    folder, numbers = options.folder, itertools.count(2)
    while True:
        if not (options.any_folder and folder.is_file()):
            folder.mkdir(parents=True, exist_ok=True)
            try:
                return folder, Claim(folder, waits=not options.any_folder)
            except InUse:
                if not options.any_folder:
                    raise
        folder = Path(f"{options.folder}-{next(numbers)}")


def _job_spec(options: Options, store: Where, begin_with: str, checkpoints: Path) -> JobSpec:
    lives = options.folder / "lives" / "replica-0.lives"
    given = None if options.begin_with is None else location(options.begin_with)
    facts = {
        "default": options.is_default_folder,
        "given": names_newest(options.folder, checkpoints, given),
        "unexported": bool(inventory.read_launch(options.folder).unexported),
    }
    return JobSpec(
        name=options.job,
        replicas=options.replicas,
        ranks=options.ranks,
        local_ranks=options.ranks_per_node or options.replicas * options.ranks,
        store=str(store),
        folder=str(options.folder.absolute()),
        begin_with=begin_with,
        checkpoints=str(checkpoints),
        job_id=inventory.job_id_of(options.folder),
        history=options.history,
        min_replicas=options.min_replicas,
        shrinks=options.on_gpu_loss == "shrink",
        first_life=int(lives.read_text()) if lives.exists() else 0,
        max_restarts=options.max_restarts,
        torchrun=options.torchrun,
        save_records=str(options.folder.absolute() / RECORDS) if options.resume else "",
        launch=",".join([f"{time.time():.3f}", *filter(facts.get, facts)]),
    )


def _check(options: Options) -> None:
    if is_url(options.folder):
        url = str(options.folder).replace(":/", "://", 1)  # a Path has dropped one slash
        raise ConfigError(f"--folder {url} is a URL: name a folder, and give the URL as --checkpoints")
    if options.folder.is_file() and not options.any_folder:
        raise ConfigError(f"--folder {options.folder} is a file: name a folder")
    if options.on_gpu_loss == "shrink" and options.ranks == 1:
        raise ConfigError("a replica of --ranks 1 cannot shrink: leave --on-gpu-loss out")
    if checked_words(options.resume) and (options.replicas > 1 or "://" in options.checkpoints):
        raise ConfigError(
            "--resume is for a script without a Trainer, in one replica and a shared --folder: "
            "leave it out, since a Trainer resumes by itself"
        )
    if not options.ranks_per_node:
        check_script(options.command, options.torchrun)
        if options.replicas > 1:
            require_torch(f"a job of {options.replicas} replicas")
    elif options.ranks % options.ranks_per_node:
        raise ConfigError(
            f"--ranks {options.ranks} must be a multiple of --ranks-per-node {options.ranks_per_node}"
        )
    elif options.command:
        raise ConfigError(f"with --ranks-per-node the nodes run {options.command[0]}: give it to fthsdp node")
    elif not options.interface:
        raise ConfigError("--ranks-per-node needs the --interface at which nodes reach this host, as eth0")
    elif not os.environ.get("FTHSDP_TOKEN"):
        raise ConfigError("FTHSDP_TOKEN is not set: give the launcher and all nodes the same secret")


def _noted_config(options: Options) -> JobConfig:
    """Return the configuration that the ranks have noted in the job's folder, or else the default one."""
    return noted_config(options.folder / "journals") or JobConfig(min_replicas=options.min_replicas or 1)
