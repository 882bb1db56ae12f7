"""Gathers and notes the facts that tell a job without a launcher from others (docs/checkpoints.md).

A start is a *restart* if something that outlives its processes has run the job before: a torchrun agent, or
a Slurm job. ``resume/alone.py`` decides which job it continues. Nothing is written until ``record``.
"""

import contextlib
import os
import secrets
import shlex
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from ftruntime.checkpoints._earlier_runs import rotate_restarts
from ftruntime.checkpoints.catalogue import BadCheckpoint, checksum_of, delete, is_sealed, read_seal
from ftruntime.checkpoints.earlier_notes import add_earlier_saves, add_earlier_starts, migrated
from ftruntime.checkpoints.inventory import script_variables
from ftruntime.checkpoints.job_note import (
    ARGUMENTS,
    EXPORT,
    NAME,
    OUTPUT_DIR,
    TASK,
    VARIABLE,
    Description,
    JobNote,
    RecordedStep,
    Saved,
    StoredJob,
    described,
    latest,
)
from ftruntime.checkpoints.jobs import job_note, job_notes, last_written, note_job, stored_jobs
from ftruntime.checkpoints.notes import read_note
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.phase_ends import STOPPED
from ftruntime.checkpoints.runs import job_of
from ftruntime.observe import say
from ftruntime.protocol.description import Program
from ftruntime.protocol.errors import ConfigError
from ftruntime.resume.alive import Sign
from ftruntime.resume.alone import BEGIN, Export, Start, cannot_tell, choose, state_of
from ftruntime.resume.choice import Choice, newest
from ftruntime.resume.experiment import digests_of_file, is_slurm_chain, slurm_attempt, variables_in
from ftruntime.resume.table import Action, State
from ftruntime.train.model.replica_collectives import gathered

from .sources import WRITTEN, given_settings, modules, used_settings

DEFAULT_PREFIX: Final = "checkpoints-"  # of the folders that jobs make in the working directory
IN_OUTPUT: Final = "_fthsdp"  # Hugging Face's push_to_hub leaves out names that begin like this
NOTED_AGENTS: Final = 8  # one that survives is enough


class Request(NamedTuple):
    """What an adapter asks for: that the job's state lies in ``output_dir``, and perhaps that it resumes.

    source:  the folder that holds the ``export``
    place:   where the job that wrote it kept its checkpoints then
    load:    loads the export into the script's model and optimizer, for when the job's own state is gone
    """

    output_dir: Path
    export: Export | None = None
    source: Path | None = None
    place: str = ""
    load: Callable[[], None] | None = None


class Begun(NamedTuple):
    """The job that a start has become.

    until:         the step at which its script has ended it, or 0
    state:         in which it was found
    records_step:  whether a restart may need a step to repeat (``admission/_repeated_step.py``)
    step:          one that this start must repeat
    needs_proof:   whether it is refused if that turns out to be impossible
    twins:         the checkpoints of the unfinished jobs that look the same
    is_later:      whether the process has made a job before
    """

    place: str = ""
    job_id: str = ""
    begin_with: str = ""
    key: str = ""
    until: int = 0
    state: State = State.INTERRUPTED
    records_step: bool = False
    step: RecordedStep | None = None
    needs_proof: bool = False
    twins: tuple[str, ...] = ()
    is_later: bool = False

    def refusal(self, why: str, is_other: bool = False) -> ConfigError:
        """Return the error that gives the job back. It ``is_other`` if that is certain."""
        if is_other and self.twins:
            return ConfigError(cannot_tell(why, self.twins, "give each Trainer its own job=, and set"))
        return ConfigError(cannot_tell(why, [self.begin_with]))


@dataclass
class _Process:
    """What the Trainers of a process share: a ``name`` that no other container with the same pid has, the
    place of each job that they have ``taken``, and the base that was ``given`` to the first."""

    name: str
    given: str
    taken: dict[str, str] = field(default_factory=dict)
    is_base: bool = False


class Restarts:
    """Finds the job of the script's next Trainer. All ranks construct it together, and rank 0 calls its
    methods, which raise OSError, BadCheckpoint and ConfigError."""

    def __init__(self, name: str, request: Request | None) -> None:
        variables = os.environ
        agents = [agent] if (agent := _agent()) else []
        has_hosts = bool(agents) and variables.get("LOCAL_WORLD_SIZE") != variables.get("WORLD_SIZE")
        if has_hosts:
            agents = list(dict.fromkeys(gathered(agent)))[:NOTED_AGENTS]  # rank 0's host may be replaced
        self._request = request
        self._given = variables.get("FTHSDP_BEGIN_WITH", "")
        self._place = variables.get("FTHSDP_CHECKPOINTS", "")
        count = int(variables.get("TORCHELASTIC_RESTART_COUNT") or 0)
        self._is_restart = bool(count or int(variables.get("SLURM_RESTART_COUNT") or 0))
        # torchrun does not count a restart for a change of hosts, so any other worker of an agent is one.
        logs = variables.get("TORCHELASTIC_ERROR_FILE")
        self._agents = agents if self._is_restart or logs else []
        self._attempts = attempts = (
            dict.fromkeys(agents, f"{count} {logs and (logs, os.getpid())}") | slurm_attempt()
        )
        command = {ARGUMENTS: checksum_of(repr(sys.argv).encode()), NAME: name}
        if not has_hosts:
            command[TASK] = variables.get("SLURM_PROCID", "0")
        self._process = process = _process(attempts, self._given)
        self._note = JobNote(
            folder=str(request.output_dir) if request else "",
            attempts=attempts,
            description=Description(command),
            process=process.name,
            number=len(process.taken),
            array_task=variables.get("SLURM_ARRAY_TASK_ID", ""),
        )
        is_base = process.is_base or self._given != process.given  # or the script has set it itself
        self._start = Start(
            self._note, None, request and request.export, process.taken.keys(), is_base, is_slurm_chain()
        )
        self._sources: dict[str, bytes] = {}
        self._jobs: list[StoredJob] = []
        self._own: StoredJob | None = None
        self._begun = Begun()
        self._sign: Sign | None = None
        self._is_recorded = False

    def look(self) -> Choice:
        """Read the stored jobs, and return the choice as far as it is known before there is a Trainer."""
        here, request = self._note, self._request
        self._sources = sources = modules()[0]
        hints = variables_in(sources.values())
        if not hasattr(sys.modules["__main__"], "__file__"):  # as from standard input, which is gone
            code = repr(sys.orig_argv) if sys.argv[0] == "-c" else self._process.name
            hints[f"{VARIABLE} of the code"] = checksum_of(code.encode())
        if request is not None:
            export = request.export and (request.export, request.source)
            hints |= {OUTPUT_DIR: here.folder, EXPORT: repr(export)}
        notes = {place: job_notes(place) for place in self._places()}
        near = [place for place, noted in notes.items() if any(map(self._is_near, noted.values()))]
        files = _digests(sources | used_settings(sources, others=near))
        self._note = here = replace(here, description=replace(here.description, hints=hints, files=files))
        add_earlier_starts(notes, here, self._agents, script_variables(sys.argv[:1]))
        self._jobs = migrated([job for place in notes for job in self._jobs_in(place, notes[place])])
        if path := self._given:  # the ranks report it if that is no checkpoint
            given = StoredJob(
                job_of(location(path)), note=_note_of(path), saved=(Saved(True, 0, 0, 0, path),)
            )
            self._start = self._start._replace(given=given)
        return choose(self._start._replace(note=here), self._jobs)

    def likely_place(self, saves: bool) -> str:
        """Return where the job will probably keep its checkpoints, or "" if it certainly has none."""
        saves = saves or bool(self._place)
        choice = self.look() if saves or self._given or self._request else BEGIN
        earlier = choice.own or choice.twins
        return earlier[0].place if earlier else self._own_place() if saves else ""

    def begin(
        self, script: Mapping[str, str], program: Program | None, place: str, can_test: bool = False
    ) -> Begun:
        """Choose the job, now that the Trainer's settings are known. ``place`` is the likely one."""
        if program is not None and self._request is not None:  # a framework seeds after the model is made
            program = replace(program, weights="")
        own = described(self._note.description, script, program, int(os.environ.get("WORLD_SIZE", "1")))
        given = _digests(given_settings(location(place) if place else None))
        self._note = replace(self._note, description=replace(own, files=(own.files or {}) | given))
        choice = self._among_dead(self._start._replace(note=self._note, can_test=can_test))
        if choice.action is Action.REFUSE:
            raise ConfigError(choice.message)
        if choice.message:
            say(choice.message)
        elif choice.action is Action.BEGIN and not (self._request and self._request.load):
            self._mention_earlier_job(bool(place))
        parent = choice.checkpoint if self._given and choice.action is Action.BRANCH else ""
        self._own = next(iter(choice.own), None)
        job = self._own or self._new_job(place, parent)
        self._take(job, parent, choice.replaced)
        # As under the launcher, a stop is final only once the script has gone on to its next Trainer.
        ended, state = choice.replaced if parent and choice.replaced else job, state_of(job)
        self._begun = Begun(
            job.place,
            job.id,
            choice.checkpoint,
            job.note.key,
            until=ended.stopped_at if ended.note.loop == "followed" else 0,
            state=state if job.saved else State.INTERRUPTED,
            records_step=bool(job.place) and can_test and own.command[NAME] == "job",
            step=job.note.step if choice.action is Action.TEST else None,
            needs_proof=state is State.FINISHED or bool(choice.twins or choice.message),
            twins=tuple(newest([one]) for one in choice.twins if state_of(one) is not State.FINISHED),
            is_later=self._note.number > 0,
        )
        return self._begun

    def _take(self, job: StoredJob, parent: str, replaced: StoredJob | None) -> None:
        """Make ``job`` one of this process's trials, and put what it inherits into the note."""
        process, here, then = self._process, self._note, job.note
        if job.place:
            process.taken[job.id] = job.place
            given_settings(location(job.place))  # so that the marks of its outputs go there
            used_settings(self._sources, location(job.place))
        if (joined := (replaced or job).note).shares(here, ARGUMENTS):
            process.name = joined.process or process.name
        process.is_base |= bool(parent) and replaced is None and not here.number
        if "the size of the data" in then.description.values:  # all that it has noted of data from no seed
            here = replace(here, description=replace(here.description, values=then.description.values))
        earlier = (pair for pair in then.attempts.items() if pair[0] not in here.attempts)
        self._note = replace(
            here,
            attempts=dict(latest(earlier)) | here.attempts,
            process=process.name,
            key=then.key,
            goes_on=then.goes_on,
            exported=then.exported,
            parent=parent or then.parent,
            started_unix_s=then.started_unix_s or time.time(),
            replaces=replaced.id if replaced else then.replaces,
        )

    @property
    def lacks_record(self) -> bool:
        return bool(self._begun.place) and not self._is_recorded

    def record(self) -> None:
        """Note this start, once nothing can refuse it. A job that had ended waits for a further step."""
        begun = self._begun
        if not self.lacks_record:
            return
        place = location(begun.place)
        place.mkdir(parents=True, exist_ok=True)
        self._sign = self._sign or Sign(place, begun.job_id, self._attempts)
        self._sign.hold()
        self._is_recorded = True
        for job_id, where in self._process.taken.items():
            note = job_note(location(where), job_id) if job_id != begun.job_id else None
            if note is not None and (note.loop == "ended" or (note.left and note.loop == "open")):
                note_job(location(where), job_id, replace(note, loop="followed"))
        self.note()
        if self._own is not None:
            rotate_restarts(self._own)
            delete(place / f"trial-{begun.job_id}")

    def note(self, **changes: Any) -> None:
        """Store the job's note with ``changes``, unless this start has recorded nothing."""
        self._note = replace(self._note, **changes)
        if self._is_recorded:
            note_job(location(self._begun.place), self._begun.job_id, self._note)

    def leave(self) -> None:
        if self._sign is not None:
            self._sign.leave()

    def close(self) -> None:
        if self._sign is not None and self._is_recorded:
            self._sign.close()
            self._sign = None

    def _new_job(self, place: str, parent: str) -> StoredJob:
        job_id, place = secrets.token_hex(8), place and self._own_place()
        key = _note_of(parent).key if parent else job_id[:8]  # a user continues that job by hand
        if Path(place).name.startswith(DEFAULT_PREFIX) and not self._place:
            os.makedirs(place, 0o700, exist_ok=True)
        return StoredJob(job_id, place, replace(self._note, key=key))

    def _is_near(self, note: JobNote) -> bool:
        return note.shares(self._note, ARGUMENTS) or bool(note.attempts.keys() & self._note.attempts)

    def _jobs_in(self, place: Path, noted: dict[str, JobNote]) -> Iterator[StoredJob]:
        request, resumes = self._request, self._start.export is not None
        if request is not None and place == request.output_dir / IN_OUTPUT:  # which may have moved
            noted = {one: replace(note, folder=self._note.folder) for one, note in noted.items()}
        elif request is not None and (str(place.resolve()) == request.place or self._place):
            add_earlier_saves(noted, request.source or request.output_dir)
        may_continue = resumes or self._given or any(map(self._is_near, noted.values()))
        # Only a framework's checkpoint leads to an earlier step.
        found = (
            {job.id: job for job in stored_jobs(place, noted, old_milestones=resumes)} if may_continue else {}
        )
        return (_with_end(found.get(one) or StoredJob(one, str(place), note)) for one, note in noted.items())

    def _among_dead(self, start: Start) -> Choice:
        """Choose among the jobs that are not alive. Asking takes time, so only some are asked."""
        jobs, signs = self._jobs, dict[str, Sign]()
        while True:
            choice = choose(start, jobs)
            asked = [job for job in (*choice.own, *choice.twins) if job.id not in signs]
            if not asked:
                self._sign = signs[choice.own[0].id] if choice.own else None
                return choice
            signs |= {job.id: Sign(location(job.place), job.id, self._attempts) for job in asked}
            alive = {job.id for job in asked if not signs[job.id].is_free()}
            jobs = [job._replace(is_alive=True) if job.id in alive else job for job in jobs]

    def _places(self) -> list[Path]:
        request = self._request
        places = [location(self._place)] if self._place else sorted(Path().glob(f"{DEFAULT_PREFIX}*"))
        if request is not None and (request.export or not self._place):
            places += [folder / IN_OUTPUT for folder in (request.output_dir, request.source) if folder]
            places += [location(request.place)] if request.place and not self._place else []
        if request is not None and self._note.attempts and not self._place:  # its name may hold the time
            places += [folder / IN_OUTPUT for folder in sorted(request.output_dir.parent.glob("*"))]
        places = [place for place in places if self._place or os.access(place, os.W_OK | os.X_OK)]
        of_given = [location(self._given).parent.parent] if self._given else []
        return list({place.resolve(): place for place in (*of_given, *places)}.values())

    def _own_place(self) -> str:
        if self._place or self._request:
            return self._place or os.path.join(self._note.folder, IN_OUTPUT)
        return f"{DEFAULT_PREFIX}{secrets.token_hex(4)}"

    def _mention_earlier_job(self, saves: bool) -> None:
        if self._is_restart:
            say("this restart has found no checkpoint of the same job, so it begins at step 0")
        if saves and not (self._request or self._given):
            with contextlib.suppress(OSError, BadCheckpoint, ConfigError):
                folders = sorted(Path().glob(f"{DEFAULT_PREFIX}*"), key=os.path.getmtime, reverse=True)
                folders = [location(self._place)] if self._place else folders
                path = next(filter(None, map(last_written, folders)), None)
                note = _note_of(path) if path else JobNote()
                is_earlier_trial = self._note.number and note.left != "error"
                if path and not is_earlier_trial and (not note.number or note.shares(self._note, ARGUMENTS)):
                    setting = f"FTHSDP_BEGIN_WITH={shlex.quote(str(path))}"
                    say(f"a new job begins; to continue the previous one, set {setting}")


def _digests(texts: Mapping[str, bytes]) -> dict[str, str]:
    return {name: digests_of_file(text) for name, text in texts.items() if text != WRITTEN}


def _note_of(checkpoint: str) -> JobNote:
    path = location(checkpoint)
    return job_note(path.parent.parent, job_of(path)) or JobNote()


def _with_end(job: StoredJob) -> StoredJob:
    """Add where ``job`` has ended. One that has saved nothing has only its parent's checkpoint."""
    parent = job.note.parent
    if parent and not job.saved and is_sealed(location(parent)):
        job = job._replace(saved=(Saved(True, 0, 0, read_seal(location(parent)).step, parent),))
    has_ended = job.saved and job.note.loop != "open"
    step = read_note(location(job.saved[-1].path).parent / STOPPED, int) if has_ended else 0
    return job._replace(stopped_at=step or 0)


def _process(attempts: Mapping[str, str], given: str) -> _Process:
    """Return this process's record. It hangs on the main thread, since simulated processes share modules."""
    records: dict[object, _Process] = vars(threading.main_thread()).setdefault("_fthsdp_process", {})
    new = _Process(f"{socket.gethostname()} {os.getpid()} {secrets.token_hex(4)}", given)
    return records.setdefault((os.getpid(), os.getcwd(), *attempts.items()), new)


def _agent() -> str:
    """Return text that only the workers of this process's torchrun agent have, or "" without torchrun."""
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return ""
    logs = os.environ.get("TORCHELASTIC_ERROR_FILE", "").rpartition("/attempt_")[0]  # it has a random name
    return f"{socket.gethostname()} {os.environ['TORCHELASTIC_RUN_ID']} {logs or os.getppid()}"
