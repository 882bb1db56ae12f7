"""Runs a job to its end in a scratch folder, and submits it again after each failure, as a scheduler would.

The scheduler also injects the faults that hit the whole job. The *probe*, the test's instrumentation inside
the job's processes, decides when: at the fault's step and point, it creates a marker file and waits.
"""

import contextlib
import dataclasses
import os
import re
import secrets
import shutil
import signal
import threading
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from emulator.dry_run.scratch import setup
from faultinject import kind_of
from faultinject import vocabulary as v
from faultinject.live.injector import acted_file, has_acted, struck_file
from ftruntime.health.limits import HANG_S, notice_seconds
from ftruntime.launch.hook import hook_variables
from ftruntime.launch.ranks.fork_server import Fork
from ftruntime.plain_script.names import resume_arguments
from ftruntime.protocol.redaction import masked

from . import checkpoints, services, submission
from ._haste import hastened
from .job import CrashTestJob, program_of, with_launch_options, words
from .log import TestFault, read_records
from .operator import Operator
from .records import ENOUGH, HOLD, LOG, READ_FAILED, SETTINGS_VARIABLE, ProbeSettings, Update
from .run import Run, Submission
from .servers import Servers, Started

POLL_S: Final = 0.02
REPAIR_S: Final = 1.5  # from a Trainer's first failed read of a damaged checkpoint to its repair
UNNOTICED_S: Final = 15.0  # from the start of a job that does not try to read it
KEPT_VARIABLES: Final = [
    f"FTHSDP_{name}" for name in "SUMS HANG_SECONDS NOTICE_SECONDS PRELOAD CACHE".split()
]
DEFAULT_VARIABLES: Final = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
# The onset of these kinds is their effect. Any other fault counts only if it has left its ``acted_file``.
ACT_AT_ONSET: Final = (
    *"crash pause job_killed all_replicas_crash launcher_killed launcher_down notice evaluation".split(),
    *"drain scale_down replica_lost_for_ever node_lost store_restart store_empty store_restored_old".split(),
    "clock_jump",
)
# A job that only draws batches, begins attempts or restarts its processes is not getting on.
PROGRESS: Final = re.compile(rb"\n(Update|Reached|Struck|Operation|Wrote|Saved|Ended) ")


class Stopped(Exception):
    """The test was interrupted while this run was under way."""


class Scheduler:
    """Runs ``job`` to its end in the new ``folder``. ``probes`` are further fields of ``ProbeSettings``.

    seed:            chooses the hash seed of the first submission
    saves_optimizer: only saves that hold an optimizer are checkpoints
    stopping:        when it is set, the job is killed and ``run`` raises Stopped
    """

    def __init__(
        self,
        job: CrashTestJob,
        folder: Path,
        servers: Servers,
        stopping: threading.Event,
        *,
        faults: Sequence[TestFault] = (),
        seed: int = 0,
        saves_optimizer: bool = False,
        **probes: Any,
    ) -> None:
        self._job = job
        self._servers = servers
        self._stopping = stopping
        self._seed = seed
        self._is_first_baseline = not (faults or seed)
        self._saves_optimizer = saves_optimizer
        self._run = Run(folder, tuple(faults))
        self._scratch = setup.plan(folder, job.folder, folder / "tmp")._replace(
            keeps_uploads=job.renew_keys is not None  # they go to an object store of the test's
        )
        self._work = self._scratch.work
        self._settings = ProbeSettings(
            folder=str(folder),
            work=str(self._work),
            submission=0,
            faults=hastened(self._run.faults, probes.get("haste", 1.0)),
            steps=job.steps,
            mock_gpu=job.mock_gpu,
            **probes,
        )
        self._launched = submission.launch_arguments(job.command) is not None
        self._job_folder = folder / "job"
        self._more_options: list[str] = []
        self._waiting = dict(enumerate(self._run.faults))
        self._damage: checkpoints.Damage | checkpoints.Unmounted | None = None
        self._parent_job: Path | None = None
        self._operator = Operator(
            folder, self._work, partial(self._start, variables={}), self._acted, job.renew_keys
        )
        self._second: tuple[TestFault, Started] | None = None  # a submission beside the present one

    def run(self) -> Run:
        """Resubmit the job until it succeeds, stalls, or fails twice in a row without an injected fault."""
        run = self._run
        setup.make(self._scratch, self._job.command)
        (run.folder / LOG).touch()
        struck_file(run.folder, 0).parent.mkdir()
        with contextlib.closing(self._operator):
            self._submit_until_done()
        run.last_checkpoint = max(
            map(checkpoints.step_of, checkpoints.recorded_checkpoints(self._job_folder)), default=0
        )
        # The answer to a stop may be lost with the job. It has acted if there was more to train afterwards.
        last = max((each.submission for each in run.records if isinstance(each, Update)), default=0)
        for stopped in (each for each in run.submissions[:last] if each.stopped):
            for order in (fault for fault in stopped.struck if isinstance(fault, v.Order)):
                self._acted(order)
        run.idle = frozenset(index for index in range(len(run.faults)) if not self._has_acted(index))
        return run

    def _acted(self, fault: TestFault) -> None:
        index = next(index for index, each in enumerate(self._run.faults) if each is fault)
        acted_file(self._run.folder, index).touch()

    def _has_acted(self, index: int) -> bool:
        if kind_of(self._run.faults[index]) in ACT_AT_ONSET:
            return struck_file(self._run.folder, index).exists()
        return has_acted(self._run.folder, index)

    def _submit_until_done(self) -> None:
        run = self._run
        present = Submission()
        while True:
            self._submit(present)
            run.submissions.append(present)
            run.records = read_records(run.folder)
            run.notes = setup.read_notes(run.folder)
            finished = present.status == 0 and not (present.has(v.Notice) or present.stopped)
            unexplained = [not (each.struck or each.damaged) for each in run.submissions[-2:]]
            if finished or present.cut or present.stalled or all(unexplained):
                return
            present = self._prepare_next(present)

    # -- one submission ------------------------------------------------------------------------

    def _submit(self, present: Submission) -> None:
        services.forget_all(self._run.folder)
        self._hasty_until = 0.0
        present.new_store = not (self._job_folder / "store").exists()
        self._operator.attend(present, self._job_folder, self._command())
        with contextlib.ExitStack() as stack:
            started = self._start_job(stack)
            began_s = time.monotonic()
            # A job waits out its full limit before it ends a hang that would cost it the only state.
            hang_s = HANG_S if any(isinstance(fault, v.Hang) for fault in self._run.faults) else 0.0
            deadline = _Deadline(self._run.folder / LOG, self._job.patience_s + hang_s)
            kill_at = float("inf")
            while True:
                ended = started.wait(POLL_S)
                for fault in self._newly_struck():
                    present.struck.append(fault)
                    self._delete_parent_job()
                    kill_at = min(kill_at, time.monotonic() + self._carry_out(fault, started, stack))
                if self._second is not None and self._second[1].wait(0):
                    self._acted(self._second[0])  # it has ended beside the first
                    self._forget_second()
                if ended:
                    break
                self._repair_if_noticed(time.monotonic() - began_s)
                present.cut = (self._run.folder / ENOUGH).exists()
                present.stalled = deadline.has_passed()
                if self._stopping.is_set():
                    raise Stopped
                if present.cut or present.stalled or time.monotonic() >= kill_at:
                    break
        self._forget_second()
        present.status, present.seconds = started.status, time.monotonic() - began_s
        present.hasty = time.monotonic() < self._hasty_until
        if self._launched and self._run.faults:
            self._operator.look_after_end()

    def _forget_second(self) -> None:
        if self._second is not None:
            (self._run.folder / HOLD).unlink(missing_ok=True)
        self._second = None

    def _newly_struck(self) -> list[TestFault]:
        indices = [index for index in self._waiting if struck_file(self._run.folder, index).exists()]
        return [self._waiting.pop(index) for index in indices]

    def _carry_out(self, fault: TestFault, started: Started, stack: contextlib.ExitStack) -> float:
        """Inject a job-wide fault, such as a preemption. Return the seconds until the job must be killed."""
        if isinstance(fault, v.JobKilled):
            return 0.0
        if isinstance(fault, v.Notice):
            self._hasty_until = time.monotonic() + min(fault.seconds, notice_seconds()) / 2
            started.signal_command(signal.SIGTERM)
            return fault.seconds
        if isinstance(fault, v.LauncherKilled) and not services.pid_of(self._run.folder, services.LAUNCHER):
            started.signal_command(signal.SIGKILL)
        elif isinstance(fault, v.AllReplicasCrash):
            started.kill_only({record.pid for record in read_records(self._run.folder)})
        elif isinstance(fault, v.SecondSubmission):
            (self._run.folder / HOLD).touch()  # a launcher waits some seconds for a folder that is in use
            self._second = fault, self._start_job(stack)
        elif self._launched:
            self._operator.react(fault)
        return float("inf")

    def _start_job(self, stack: contextlib.ExitStack) -> Started:
        """Start the job's command with the probes enabled. The job is killed when ``stack`` is closed."""
        number = len(self._run.submissions)
        settings = self._run.folder / f"submission-{number}.json"
        if not settings.exists():
            settings.write_bytes(msgspec.json.encode(self._settings_of(number)))
        command = self._command()
        with self._run.output.open("a") as output:
            output.write(f"--- submission {number + 1}: {masked(' '.join(command))}\n")
        started = self._start(command, self._run.output, {SETTINGS_VARIABLE: str(settings)})
        return stack.enter_context(contextlib.closing(started))

    def _settings_of(self, number: int) -> ProbeSettings:
        """Return the instrumentation settings for start ``number`` of the job. A start that can resume from a
        checkpoint gets a new random seed, as an unseeded script would."""
        newest = self._newest_checkpoint()
        if newest is None:
            return dataclasses.replace(self._settings, submission=number)
        return dataclasses.replace(self._settings, submission=number, seed=number, saved_step=newest[1])

    def _start(self, command: list[str], output: Path, variables: dict[str, str]) -> Started:
        """Start a command in the scratch folder, with more ``variables``. It appends to ``output``."""
        server, hash_seed = self._servers.get(self._seed + len(self._run.submissions))
        program = submission.program_under_torchrun(self._job.command) or program_of(self._job.command)
        launcher = self._job.launcher if variables else None
        is_first = bool(variables) and self._is_first_baseline
        if is_first and launcher is None:
            launcher = submission.run_as_shipped  # too slow for every case, since it imports torch anew
        request = Fork(
            main=partial(submission.supervise, command, launcher, self._scratch),
            environment=self._environment() | variables | {"PYTHONHASHSEED": hash_seed},
            folder=str(self._work),
            path=self._servers.path,
            preload=submission.PRELOADED if program else (),
            prepare=partial(
                submission.import_libraries, str(self._job.folder), program[:2], bool(self._job.mock_gpu)
            )
            if program
            else None,
        )
        if is_first:
            self._servers.warm_up(1, request)  # for the second baseline run
        with output.open("ab") as file:
            if not (self._launched and launcher is submission.run_as_shipped):
                return Started(server, request, file.fileno())
            # Its ranks need none of the server's imports, so both are made at the same time.
            started = Started(server, request._replace(preload=(), prepare=None), file.fileno())
        self._servers.warm_up(0, request)
        return started

    def _command(self) -> list[str]:
        command = self._scratch.relocated(self._job.command)
        if newest := self._newest_checkpoint():
            command = command + resume_arguments(words(self._job.resume), *newest)
        if not self._launched:
            return command
        own = ["--folder", str(self._job_folder), *self._more_options]
        if self._is_first_baseline:  # a script that cannot start would only repeat its error
            own += ["--tries", "1"]
        return with_launch_options(command, ["--rest", "0.1"], own)

    def _newest_checkpoint(self) -> tuple[Path, int] | None:
        """Return a file of the newest complete checkpoint, and its number of updates."""
        run = self._run
        if recorded := checkpoints.recorded_checkpoints(self._job_folder):
            return recorded[-1] / "file", checkpoints.step_of(recorded[-1])
        left_well = bool(run.submissions) and run.submissions[-1].status == 0
        present = [save for save in self._saves() if save.files(run.folder)]
        complete = [save for save in present if save.finished_at or left_well]
        if not complete and any(save.finished_at for save in self._saves()):
            complete = present  # the job has deleted the older ones, so it took the newest for complete
        return (complete[-1].files(run.folder)[0], complete[-1].step) if complete else None

    def _environment(self) -> dict[str, str]:
        """Return the environment for one submission, with a new token as in the Slurm and Ray examples."""
        own = {name: value for name, value in os.environ.items() if not name.startswith("FTHSDP_")}
        kept = {name: os.environ[name] for name in KEPT_VARIABLES if name in os.environ}
        return {
            **DEFAULT_VARIABLES,
            **own,
            **kept,
            **hook_variables(submission.PROBE),
            **setup.variables(self._scratch, own),
            "FTHSDP_TOKEN": secrets.token_hex(16),
            "TORCHDYNAMO_DISABLE": "1",  # torch.compile would trace the probe
        }

    # -- between two submissions ---------------------------------------------------------------

    def _prepare_next(self, last: Submission) -> Submission:
        """Return the record of the next submission. First end any ongoing faults, and damage or move the
        checkpoints or the job's folder as the faults of the ``last`` submission require."""
        following = Submission(stopped=last.stop_due)
        for marker in struck_file(self._run.folder, 0).parent.iterdir():
            os.utime(marker, (0, 0))
        self._repair()
        recorded = checkpoints.recorded_checkpoints(self._job_folder)
        for fault in last.struck:
            change = getattr(fault, "folder", "same")
            if change == "url" and self._launched:
                self._operator.give_url_as_folder()
            elif change == "unmounted" and recorded:
                self._damage = checkpoints.Unmounted(self._job_folder / "checkpoints")
                following.damaged = True
            elif change != "same" and recorded:
                old = self._job_folder
                self._job_folder = old.with_name(f"job-{len(self._run.submissions)}")
                self._more_options = checkpoints.next_folder(old, self._job_folder, change)
                self._parent_job = old
                following.stopped &= change == "moved"  # a new store has no orders
                # A newer one may still lack its marker.
                following.doubtful = checkpoints.step_of(recorded[-1]) + 1
            elif isinstance(fault, v.CheckpointDamaged) and (file := self._newest_file(fault.position)):
                self._damage = checkpoints.Damage(file, fault)
                self._acted(fault)
                following.damaged = True
                following.doubtful = checkpoints.step_of(file.parent) if self._launched else 0
        return following

    def _delete_parent_job(self) -> None:
        """Delete the job from whose checkpoint this job started, once this job has its own checkpoint."""
        if self._parent_job is not None and checkpoints.recorded_checkpoints(self._job_folder):
            shutil.rmtree(self._parent_job, ignore_errors=True)
            self._parent_job = None

    def _newest_file(self, position: int) -> Path | None:
        if self._launched:
            newest = checkpoints.recorded_checkpoints(self._job_folder)[-1:]
            return next((file for folder in newest for file in folder.glob(f"__{position}_*")), None)
        return next((file for save in reversed(self._saves()) for file in save.files(self._run.folder)), None)

    def _saves(self) -> list[checkpoints.Save]:
        return checkpoints.saves(self._run.records, self._saves_optimizer)

    def _repair_if_noticed(self, running_s: float) -> None:
        """Restore a damaged checkpoint after a while, since a Trainer waits for one that it cannot read."""
        marker = self._run.folder / READ_FAILED
        if self._damage is not None and self._launched and (marker.exists() or running_s > UNNOTICED_S):
            self._stopping.wait(REPAIR_S)
            self._repair()

    def _repair(self) -> None:
        (self._run.folder / READ_FAILED).unlink(missing_ok=True)
        if self._damage is not None:
            self._damage.repair()
            self._damage = None


class _Deadline:
    """A deadline that expires when the log in ``file`` has had no ``PROGRESS`` record for ``seconds``."""

    def __init__(self, file: Path, seconds: float) -> None:
        self._file = file
        self._seconds = seconds
        self._size = file.stat().st_size
        self._since = time.monotonic()

    def has_passed(self) -> bool:
        with self._file.open("rb") as log:
            log.seek(self._size)
            added = log.read()
        self._size += len(added)
        if PROGRESS.search(added):
            self._since = time.monotonic()
        return time.monotonic() - self._since > self._seconds
