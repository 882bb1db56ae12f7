"""Runs a job to its end in a scratch folder, and submits it again after each failure, as a scheduler would.

It also carries out the faults that hit the whole job. A probe begins such a fault at its step and point by
creating the fault's marker file, and waits.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import select
import shutil
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from conformance.fork_server import Fork, ForkServer
from emulator.rehearsal.faults import NETWORK_KINDS, STORE_KINDS, struck_file
from faultinject import kind_of
from faultinject import vocabulary as v
from ftruntime.launch.pidfd import pidfd

from . import submission
from .checkpoints import Damage, next_folder, recorded_checkpoints, saves, step_of
from .job import Job, program_of, with_launch_options, words
from .records import (
    ENOUGH,
    LOG,
    READ_FAILED,
    SETTINGS_VARIABLE,
    AnyRecord,
    ProbeSettings,
    TestFault,
    read_records,
)
from .scratch import mirror, writable_folders

POLL_S: Final = 0.02
REPAIR_S: Final = 1.5  # from a Trainer's first failed read of a damaged checkpoint to its repair
OUTPUT: Final = "output.txt"
SITE: Final = Path(__file__).parent / "probe" / "site"
KEPT_VARIABLES: Final = ("FTHSDP_SUMS", "FTHSDP_HANG_SECONDS", "FTHSDP_NOTICE_SECONDS")
DEFAULT_VARIABLES: Final = {"OMP_NUM_THREADS": "1", "WANDB_MODE": "disabled", "GLOO_SOCKET_IFNAME": "lo"}


class Stopped(Exception):
    """The test was interrupted while this run was under way."""


class Servers:
    """Fork servers that have imported torch. Two have different hash seeds, as two real starts would."""

    def __init__(self) -> None:
        self._servers: dict[str, ForkServer] = {}
        self._lock = threading.Lock()
        self.path = [entry for entry in sys.path if entry]

    def get(self, number: int) -> tuple[ForkServer, str]:
        """Return a server and its hash seed. Consecutive numbers give different seeds."""
        seed = os.environ.get("PYTHONHASHSEED") or str(1 + number % 2)
        with self._lock:
            if seed not in self._servers or not self._servers[seed].lives:
                self._servers[seed] = ForkServer(seed, self.path)
            return self._servers[seed], seed

    def close(self) -> None:
        while self._servers:
            self._servers.popitem()[1].close()


@dataclass
class Submission:
    """How one submission of the job ended.

    struck:   the faults that began in it
    cut:      it was ended because it had trained the steps that are tested
    stalled:  it was ended because nothing had happened for too long
    damaged:  a checkpoint was damaged before it
    doubtful: a Trainer's checkpoints from this step on were damaged or moved, and may be of no use; or 0
    """

    status: int = 0
    struck: list[TestFault] = field(default_factory=list)
    cut: bool = False
    stalled: bool = False
    damaged: bool = False
    doubtful: int = 0

    def has(self, kinds: object) -> bool:
        return any(isinstance(fault, kinds) for fault in self.struck)  # type: ignore[arg-type]


@dataclass
class Run:
    """One run of a job from its first submission to its end, with all that its probes recorded."""

    folder: Path
    faults: tuple[TestFault, ...]
    submissions: list[Submission] = field(default_factory=list)
    records: list[AnyRecord] = field(default_factory=list)
    last_checkpoint: int = 0  # the step of the newest one that a launched job has left in its folder

    @property
    def output(self) -> Path:
        return self.folder / OUTPUT

    def discard(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)


class Scheduler:
    """Carries out one run of ``job`` in the new ``folder``. ``known`` and ``aligned`` go to the probes.

    seed:     chooses the hash seed of the first submission
    stopping: when it is set, the job is killed and ``run`` raises Stopped
    """

    def __init__(
        self,
        job: Job,
        folder: Path,
        servers: Servers,
        stopping: threading.Event,
        *,
        faults: Sequence[TestFault] = (),
        known: dict[int, int] | None = None,
        aligned: bool = False,
        seed: int = 0,
    ) -> None:
        self._job = job
        self._servers = servers
        self._stopping = stopping
        self._seed = seed
        ordered = sorted(faults, key=lambda fault: kind_of(fault) not in (*NETWORK_KINDS, *STORE_KINDS))
        self._run = Run(folder, tuple(ordered))
        self._work = folder / "files" / (job.folder.name or "root")
        self._settings = ProbeSettings(
            folder=str(folder),
            work=str(self._work),
            writable=writable_folders(folder),
            submission=0,
            faults=self._run.faults,
            steps=job.steps,
            known=known or {},
            mock_gpu=job.mock_gpu,
            aligned=aligned,
        )
        self._launched = submission.launch_arguments(job.command) is not None
        self._job_folder = folder / "job"
        self._more_options: list[str] = []
        self._waiting = dict(enumerate(self._run.faults))
        self._damage: Damage | None = None
        self._parent_job: Path | None = None

    def run(self) -> Run:
        """Submit the job until it ends well, stalls, or fails twice in a row without a fault."""
        run = self._run
        mirror(self._job.folder, self._work)
        (run.folder / "tmp").mkdir()
        (run.folder / LOG).touch()
        struck_file(run.folder, 0).parent.mkdir()
        present = Submission()
        while True:
            self._submit(present)
            run.submissions.append(present)
            run.records = read_records(run.folder)
            finished = present.status == 0 and not present.has(v.Notice)
            unexplained = [not (each.struck or each.damaged) for each in run.submissions[-2:]]
            if finished or present.cut or present.stalled or all(unexplained):
                run.last_checkpoint = max(map(step_of, recorded_checkpoints(self._job_folder)), default=0)
                return run
            present = self._prepare_next(present)

    # -- one submission ------------------------------------------------------------------------

    def _submit(self, present: Submission) -> None:
        with contextlib.ExitStack() as stack:
            started = stack.enter_context(self._started(len(self._run.submissions)))
            deadline = _Deadline(self._run.folder / LOG, self._job.patience_s)
            kill_at = float("inf")
            while True:
                ended = started.wait(POLL_S)
                for fault in self._newly_struck():
                    present.struck.append(fault)
                    self._delete_parent_job()
                    kill_at = min(kill_at, time.monotonic() + self._carry_out(fault, started, stack))
                if ended:
                    break
                self._repair_if_noticed()
                present.cut = (self._run.folder / ENOUGH).exists()
                present.stalled = deadline.has_passed()
                if self._stopping.is_set():
                    raise Stopped
                if present.cut or present.stalled or time.monotonic() >= kill_at:
                    break
        present.status = started.status

    def _newly_struck(self) -> list[TestFault]:
        indices = [index for index in self._waiting if struck_file(self._run.folder, index).exists()]
        return [self._waiting.pop(index) for index in indices]

    def _carry_out(self, fault: TestFault, started: _Started, stack: contextlib.ExitStack) -> float:
        """Do the scheduler's part of a fault. Returns the seconds after which the job is to be killed."""
        if isinstance(fault, v.JobKilled):
            return 0.0
        if isinstance(fault, v.Notice):
            started.signal_command(signal.SIGTERM)
            return fault.seconds
        if isinstance(fault, v.LauncherKilled):
            started.signal_command(signal.SIGKILL)
        elif isinstance(fault, v.AllReplicasCrash):
            started.kill_only({record.pid for record in read_records(self._run.folder)})
        elif isinstance(fault, v.SecondSubmission):
            stack.enter_context(self._started(len(self._run.submissions)))
        return float("inf")

    @contextlib.contextmanager
    def _started(self, number: int) -> Iterator[_Started]:
        folder = self._run.folder
        settings = folder / f"submission-{number}.json"
        if not settings.exists():
            settings.write_bytes(
                msgspec.json.encode(msgspec.structs.replace(self._settings, submission=number))
            )
        server, hash_seed = self._servers.get(self._seed + number)
        command = self._command()
        program = program_of(self._job.command)
        request = Fork(
            main=partial(submission.supervise, command, self._job.launcher, self._settings.writable),
            environment=self._environment() | {SETTINGS_VARIABLE: str(settings), "PYTHONHASHSEED": hash_seed},
            folder=str(self._work),
            path=self._servers.path,
            preload=submission.PRELOADED if program else (),
            prepare=partial(submission.import_libraries, str(self._job.folder), program[:2])
            if program
            else None,
        )
        with self._run.output.open("ab", buffering=0) as output:
            output.write(f"--- submission {number + 1}: {' '.join(command)}\n".encode())
            started = _Started(server, request, output.fileno())
        try:
            yield started
        finally:
            started.end()

    def _command(self) -> list[str]:
        command = self._job.relocated(self._job.command, self._work) + self._resume_arguments()
        if not self._launched:
            return command
        own = ["--folder", str(self._job_folder), *self._more_options]
        return with_launch_options(command, ["--rest", "0.1"], own)

    def _resume_arguments(self) -> list[str]:
        """Return the arguments of ``--resume`` if there is a complete checkpoint, as an operator would."""
        run = self._run
        left_well = bool(run.submissions) and run.submissions[-1].status == 0
        usable = [save for save in saves(run.records) if save.files() and (save.finished_at or left_well)]
        if not (usable or recorded_checkpoints(self._job_folder)):
            return []
        file = usable[-1].files()[0] if usable else recorded_checkpoints(self._job_folder)[-1] / "file"
        arguments = words(self._job.resume)
        return [word.replace("{file}", str(file)).replace("{folder}", str(file.parent)) for word in arguments]

    def _environment(self) -> dict[str, str]:
        """Each submission gets a new token, as in the examples for Slurm and Ray."""
        own = {name: value for name, value in os.environ.items() if not name.startswith("FTHSDP_")}
        kept = {name: os.environ[name] for name in KEPT_VARIABLES if name in os.environ}
        return {
            **DEFAULT_VARIABLES,
            **own,
            **kept,
            **({"FTHSDP_SUMS": "nccl"} if self._job.mock_gpu else {}),  # FTAR's kernels need a real GPU
            "FTHSDP_TOKEN": secrets.token_hex(16),
            "PYTHONPATH": os.pathsep.join([str(SITE), *filter(None, [os.environ.get("PYTHONPATH")])]),
            "PWD": str(self._work),
            "TMPDIR": str(self._run.folder / "tmp"),
            "TORCHDYNAMO_DISABLE": "1",  # torch.compile would trace the probe
        }

    # -- between two submissions ---------------------------------------------------------------

    def _prepare_next(self, last: Submission) -> Submission:
        """End the faults that last, and change the checkpoints or the folder as the struck faults say."""
        following = Submission()
        for marker in struck_file(self._run.folder, 0).parent.iterdir():
            os.utime(marker, (0, 0))
        self._repair()
        recorded = recorded_checkpoints(self._job_folder)
        for fault in last.struck:
            if isinstance(fault, v.JobKilled) and fault.folder != "same" and recorded:
                old = self._job_folder
                self._job_folder = old.with_name(f"job-{len(self._run.submissions)}")
                self._more_options = next_folder(old, self._job_folder, fault.folder)
                self._parent_job = old
                following.doubtful = step_of(recorded[-1]) + 1  # a newer one may still lack its marker
            elif isinstance(fault, v.CheckpointDamaged) and (file := self._newest_file(fault.position)):
                self._damage = Damage(file, fault)
                following.damaged = True
                following.doubtful = step_of(file.parent) if self._launched else 0
        return following

    def _delete_parent_job(self) -> None:
        """A job that began with another's checkpoint must outlive it, once it has a checkpoint of its own."""
        if self._parent_job is not None and recorded_checkpoints(self._job_folder):
            shutil.rmtree(self._parent_job, ignore_errors=True)
            self._parent_job = None

    def _newest_file(self, position: int) -> Path | None:
        if self._launched:
            newest = recorded_checkpoints(self._job_folder)[-1:]
            return next((file for folder in newest for file in folder.glob(f"__{position}_*")), None)
        return next((file for save in reversed(saves(self._run.records)) for file in save.files()), None)

    def _repair_if_noticed(self) -> None:
        """A Trainer waits for a checkpoint that it cannot read, so the file is restored after a while."""
        marker = self._run.folder / READ_FAILED
        if self._damage is not None and marker.exists():
            self._stopping.wait(REPAIR_S)
            self._repair()

    def _repair(self) -> None:
        (self._run.folder / READ_FAILED).unlink(missing_ok=True)
        if self._damage is not None:
            self._damage.repair()
            self._damage = None


class _Deadline:
    """Passes when a file has not grown for ``seconds``."""

    def __init__(self, file: Path, seconds: float) -> None:
        self._file = file
        self._seconds = seconds
        self._size = -1
        self._since = 0.0

    def has_passed(self) -> bool:
        if (size := self._file.stat().st_size) != self._size:
            self._size = size
            self._since = time.monotonic()
        return time.monotonic() - self._since > self._seconds


class _Started:
    """The processes of one submission, below their supervisor. ``status`` is set by ``end``."""

    def __init__(self, server: ForkServer, request: Fork, output: int) -> None:
        self._server = server
        reading, writing = os.pipe()
        try:
            self._supervisor = server.fork(request, writing, output)
        finally:
            os.close(writing)
        self._exit = pidfd(self._supervisor)
        self._command = int(os.read(reading, 32))
        os.close(reading)
        self.status = 0

    def wait(self, seconds: float) -> bool:
        """Return whether all processes have ended within ``seconds``."""
        return bool(select.select([self._exit], [], [], seconds)[0])

    def signal_command(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._command, number)

    def kill_only(self, pids: set[int]) -> None:
        submission.kill(
            [process for process in submission.descendants(self._supervisor) if process.pid in pids]
        )

    def end(self) -> None:
        while not self.wait(0):
            submission.kill_descendants(self._supervisor)
            self.wait(1.0)
        self.status = self._server.signal(self._supervisor, signal.SIGKILL) or 0
        os.close(self._exit)
