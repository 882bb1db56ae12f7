"""Gathers the facts by which a job without a launcher is told from others, and notes them (docs/alone.md).

A start is a *restart* if something that outlives its processes has run the same command before: a torchrun
agent, or a Slurm job. ``checkpoints/choice.py`` decides which job it continues.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from msgspec.structs import replace

from ftruntime.checkpoints._kept import adopt_run
from ftruntime.checkpoints.catalogue import BadCheckpoint, checksum_of, delete, is_sealed, read_seal
from ftruntime.checkpoints.choice import (
    ARGUMENTS,
    NAME,
    OUTPUT_DIR,
    RANKS,
    SEED,
    TASK,
    VARIABLE,
    WEIGHTS,
    Action,
    Choice,
    Description,
    Export,
    JobNote,
    RecordedStep,
    Saved,
    Start,
    StoredJob,
    cannot_tell,
    choose,
)
from ftruntime.checkpoints.earlier_notes import earlier_saves, earlier_starts
from ftruntime.checkpoints.inventory import script_variables, variable_digests
from ftruntime.checkpoints.jobs import (
    job_note,
    job_notes,
    last_written,
    note_job,
    run_folders,
    stored_jobs,
)
from ftruntime.checkpoints.notes import read_note
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.phase_ends import STOPPED
from ftruntime.checkpoints.rotation import _delete_if_own, settle, superseded
from ftruntime.checkpoints.runs import INITIAL, job_of, read_run
from ftruntime.observe import say
from ftruntime.protocol.description import LAYOUT, Program, differing
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint
from ftruntime.protocol.milestones import kept_candidates
from ftruntime.train.model.replica_collectives import gathered

from .script_inputs import CHOSEN_SEED, SYSTEM_SEED, ScriptInputs, is_setting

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

    until:           the step at which its script has ended it, or 0
    records_step:    whether a restart may need a step to repeat (``admission/_repeated_step.py``)
    step:            one that this start must repeat
    has_siblings:    whether its command has made another Trainer
    copies_weights:  whether it has siblings or a loop may bring some, so that it records a late step
    """

    place: str = ""
    job_id: str = ""
    begin_with: str = ""
    key: str = ""
    until: int = 0
    records_step: bool = False
    step: RecordedStep | None = None
    needs_proof: bool = False
    has_siblings: bool = False
    copies_weights: bool = False


class _Process(NamedTuple):
    """Has a ``name`` that no other container with the same pid has, and the ``places`` of its jobs."""

    name: str
    places: list[str]


class Restarts:
    """Finds the job of the script's next Trainer. All ranks construct it together, and rank 0 calls its
    methods, which raise OSError, BadCheckpoint and ConfigError."""

    def __init__(self, name: str, request: Request | None) -> None:
        variables = os.environ
        agents = [agent] if (agent := _agent()) else []
        has_hosts = bool(agents) and variables.get("LOCAL_WORLD_SIZE") != variables.get("WORLD_SIZE")
        if has_hosts:
            agents = list(dict.fromkeys(gathered(agent)))  # rank 0's host may have been replaced
        self._agents = agents[:NOTED_AGENTS]
        self._request = request
        self._given = variables.get("FTHSDP_BEGIN_WITH", "")
        self._place = variables.get("FTHSDP_CHECKPOINTS", "")
        self._slurm_job = (variables.get("SLURM_CLUSTER_NAME"), variables.get("SLURM_JOB_ID"))
        self._requeues = int(variables.get("SLURM_RESTART_COUNT") or 0)
        restarts = int(variables.get("TORCHELASTIC_RESTART_COUNT") or 0)
        self._is_restart = bool(self._requeues or restarts)
        # torchrun does not count a restart for a change of hosts, so any other worker of an agent is one.
        logs = variables.get("TORCHELASTIC_ERROR_FILE")
        attempts = dict.fromkeys(self._agents, f"{restarts} {logs and (logs, os.getpid())}")
        if self._slurm_job[1]:
            attempts[f"Slurm job {self._slurm_job}"] = str(self._requeues)
        command = {ARGUMENTS: checksum_of(repr(sys.argv).encode()), NAME: name}
        if not has_hosts:
            command[TASK] = variables.get("SLURM_PROCID", "0")
        folder = str(request.output_dir) if request else ""
        self._may_restart = bool(self._slurm_job[1]) or variables.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
        self._process = _process()
        self._note = JobNote(
            folder=folder, attempts=attempts, description=Description(command), process=self._process.name
        )
        self._choice = Choice(Action.BEGIN)
        self._jobs: list[StoredJob] = []
        self._new_place = ""
        self._begun = Begun()

    def look(self) -> Choice:
        """Read the stored jobs, and return the choice as far as it is known before there is a Trainer."""
        notes = {place: job_notes(place) for place in self._places()}
        self._add_earlier_notes(notes)
        resumes = self._request is not None and self._request.export is not None
        given = _note_of(self._given) if self._given else JobNote()
        for place, noted in notes.items():
            is_named = any(note.parent or note.has_process_of(given) for note in noted.values())
            may_continue = resumes or is_named or any(map(self._note.restarts, noted.values()))
            # Only a framework's checkpoint leads to an earlier step.
            stored = stored_jobs(place, noted, old_milestones=resumes) if may_continue else []
            found = {job.id: _with_end(job) for job in stored}
            self._jobs += [found.get(one) or StoredJob(one, str(place), note) for one, note in noted.items()]
        return choose(self._start(), self._jobs)

    def likely_place(self, saves: bool) -> str:
        """Return where the job will probably keep its checkpoints, or "" if it certainly has none."""
        choice = self.look()
        earlier = choice.own or [job for job in self._jobs if self._note.restarts(job.note)]
        return earlier[0].place if earlier else self._own_place() if saves or self._place else ""

    def begin(
        self, script: Mapping[str, str], program: Program | None, saves: bool, is_testable: bool = False
    ) -> Begun:
        """Choose the job, now that the Trainer's settings are known, and note this start."""
        if program is not None and self._request is not None:  # a framework seeds after the model is made
            program = replace(program, weights="")
        own = _of_trainer(script, program, int(os.environ.get("WORLD_SIZE", "1")))
        own = replace(own, command=self._note.description.command, is_testable=is_testable)
        if saves or self._given:
            own = _with_script(own, self._note.folder, self._may_restart)
        number = sum(job.note.has_process_of(self._note) for job in self._jobs)
        self._note = replace(self._note, description=own, number=number, started_unix_s=time.time())
        self._choice = choice = choose(self._start(), self._jobs)
        if choice.action is Action.REFUSE:
            self._refuse(choice)
        if choice.action is Action.BEGIN and not (self._request and self._request.load):
            self._mention_earlier_job(saves)
        if choice.message:
            say(choice.message)
        parent = choice.checkpoint if self._given and choice.action is Action.BRANCH else ""
        if choice.own:
            job = choice.own[0]
        else:
            job_id = secrets.token_hex(8)
            key = _note_of(parent).key if parent else job_id[:8]  # a user continues that job by hand
            job = StoredJob(job_id, self._own_place() if saves else "", JobNote(key=key))
        # As under the launcher, a stop is final only once the script has gone on to its next Trainer.
        taken = choice.candidates[0] if choice.candidates else job
        is_restarted = bool(choice.candidates) or self._note.restarts(job.note)
        has_siblings = any(one.id != job.id and self._note.is_sibling_of(one.note) for one in self._jobs)
        self._begun = Begun(
            job.place,
            job.id,
            choice.checkpoint,
            job.note.key,
            until=taken.stopped_at if is_restarted and taken.note.loop == "followed" else 0,
            records_step=bool(job.place) and self._may_restart and own.may_repeat and is_testable,
            step=choice.step if choice.is_doubted else None,
            needs_proof=choice.needs_proof,
            has_siblings=has_siblings,
            copies_weights=has_siblings or own.is_in_loop,
        )
        self._note_followed()
        if job.place and not self._place:
            self._process.places.append(job.place)
        self.note(
            key=job.note.key,
            exported=job.note.exported,
            parent=parent or job.note.parent,
            loop=taken.note.loop,
            left=taken.note.left,
            step=choice.step,
        )
        if (replaced := choice.replaced) is not None:
            note_job(location(replaced.place), replaced.id, replace(replaced.note, attempts={}))
        _rotate(job, choice.step)
        return self._begun

    def refuse(self, why: str, is_other_trial: bool) -> NoReturn:
        """Give back the job that ``begin`` has taken."""
        taken, *alike = self._choice.candidates
        self.note(parent="", attempts={})  # a branch of it is nobody's job
        note_job(location(taken.place), taken.id, taken.note)
        unfinished = [job for job in alike if is_other_trial and job.saved and not job.is_finished]
        self._refuse(cannot_tell(why, unfinished or [taken]))

    def _refuse(self, refusal: Choice) -> NoReturn:
        for job in refusal.candidates:  # FTHSDP_BEGIN_WITH is then known to be meant for this Trainer
            with contextlib.suppress(OSError):
                if job.note.process:
                    note_job(location(job.place), job.id, replace(job.note, offered=self._note.number))
        raise ConfigError(refusal.message)

    def trains_on(self) -> None:
        """Note that a job whose loop had ended has got another step."""
        if self._note.loop != "open" or self._note.left:
            self.note(loop="open", left="", step=None)

    def remember(self, step: RecordedStep) -> None:
        """Add a warm-up's ``step`` to the note that the end of the loop stores, which saves a write. A job
        that had nothing left to train keeps its late step, and what its hooks were seen to do."""
        earlier = self._note.step or step
        if not earlier.folder:
            self._note = replace(self._note, step=replace(step, hooks=earlier.hooks))

    def amend(self, **changes: Any) -> None:
        """Change the note of a possible trial, which a later Trainer may have changed too."""
        if self._begun.place and self._note.description.may_repeat:
            self._note = replace(self._note, **changes)
            place, job_id = location(self._begun.place), self._begun.job_id
            if (note := job_note(place, job_id)) is not None:
                note_job(place, job_id, replace(note, **changes | {"step": self._note.step}))

    def note(self, **changes: Any) -> None:
        """Store the job's note, with ``changes``."""
        self._note = replace(self._note, **changes)
        if self._begun.place:
            note_job(location(self._begun.place), self._begun.job_id, self._note)

    def _start(self) -> Start:
        given = []
        if self._given:  # the ranks report it if that is no checkpoint
            job_id = job_of(location(self._given))
            given = [StoredJob(job_id, saved=(Saved(True, 0, 0, 0, self._given),))]
        export = self._request.export if self._request else None
        return Start(self._note, given=given, export=export)

    def _places(self) -> list[Path]:
        request = self._request
        places = [location(self._place)] if self._place else []
        if request is not None:
            places += [folder / IN_OUTPUT for folder in (request.output_dir, request.source) if folder]
            places += [location(request.place)] if request.place and not self._place else []
        places += map(location, self._process.places)
        if (self._note.attempts or self._given) and not self._place:
            found = sorted(Path().glob(f"{DEFAULT_PREFIX}*"))
            if request is not None:  # the name of the output folder may hold the time of the start
                found += [folder / IN_OUTPUT for folder in sorted(request.output_dir.parent.glob("*"))]
            places += [folder for folder in found if os.access(folder, os.W_OK | os.X_OK)]
        of_given = [location(self._given).parent.parent] if self._given else []
        return list({place.resolve(): place for place in (*of_given, *places)}.values())

    def _add_earlier_notes(self, notes: dict[Path, dict[str, JobNote]]) -> None:
        """Make up notes for the jobs of release 0.4, and correct those in an output folder that has moved."""
        agents = self._agents if self._is_restart or os.environ.get("TORCHELASTIC_ERROR_FILE") else []
        command = (sys.argv, script_variables(sys.argv[:1]))
        for place, job_id, is_last in earlier_starts(
            list(notes), command, agents, self._slurm_job, self._requeues
        ):
            runs = list(filter(None, map(read_run, run_folders(place, job_id))))
            if runs and job_id not in notes[place]:
                run = max(runs, key=lambda one: one.number)
                notes[place][job_id] = JobNote(
                    attempts=dict.fromkeys(self._note.attempts, ""),
                    description=_of_trainer(run.script or {}, run.program, run.config.ranks_per_replica),
                    loop="open" if is_last else "followed",
                )
        if (request := self._request) is None:
            return
        saves = earlier_saves(request.source or request.output_dir)
        for place, noted in notes.items():
            if place == request.output_dir / IN_OUTPUT:
                noted |= {one: replace(note, folder=self._note.folder) for one, note in noted.items()}
            elif str(place.resolve()) == request.place or self._place:
                for step, save in sorted(saves.items()):
                    note = noted.get(save.job.job_id, JobNote())
                    if not note.started_unix_s:
                        noted[save.job.job_id] = replace(note, folder=save.output_dir, exported=step)

    def _own_place(self) -> str:
        if self._place or self._request:
            return self._place or os.path.join(self._note.folder, IN_OUTPUT)
        self._new_place = self._new_place or os.path.relpath(tempfile.mkdtemp(prefix=DEFAULT_PREFIX, dir="."))
        return self._new_place

    def _note_followed(self) -> None:
        for job in self._jobs:
            note = job.note
            if note.has_process_of(self._note) and note.loop != "followed":
                note_job(location(job.place), job.id, replace(note, loop="followed"))

    def _mention_earlier_job(self, saves: bool) -> None:
        if self._is_restart:
            say("this restart has found no checkpoint of the same job, so it begins at step 0")
        if saves and not (self._request or self._given):
            with contextlib.suppress(OSError, BadCheckpoint, ConfigError):
                folders = sorted(Path().glob(f"{DEFAULT_PREFIX}*"), key=os.path.getmtime, reverse=True)
                folders = [location(self._place)] if self._place else folders
                path = next(filter(None, map(last_written, folders)), None)
                if path and _is_safe_to_name(_note_of(path), self._note):
                    say(f"a new job begins; to continue the previous one, set FTHSDP_BEGIN_WITH={path}")


def _is_safe_to_name(note: JobNote, here: JobNote) -> bool:
    """Whether FTHSDP_BEGIN_WITH would give the job of ``note`` to no other trial of this script."""
    own, theirs = here.description, note.description
    if not own.may_repeat:
        return True
    is_sweep = own.is_looped or here.number > 0 or note.number > 0 or note.loop == "followed"
    is_this_trial = not ((is_sweep and own.is_anonymous) or differing(own.command, theirs.command))
    return theirs.may_repeat and own.has_arguments_of(theirs) and (note.loop == "open" or is_this_trial)


def _note_of(checkpoint: str) -> JobNote:
    path = location(checkpoint)
    return job_note(path.parent.parent, job_of(path)) or JobNote()


def _with_end(job: StoredJob) -> StoredJob:
    """Add where ``job`` has ended. One that had nothing left to train has only its parent's checkpoint."""
    parent = job.note.parent
    if parent and not job.saved and job.note.loop != "open" and is_sealed(location(parent)):
        job = job._replace(saved=(Saved(True, 0, 0, read_seal(location(parent)).step, parent),))
    step = read_note(location(job.saved[-1].path).parent / STOPPED, int) if job.saved else 0
    return job._replace(stopped_at=step or 0)


def _with_script(own: Description, output_dir: str, may_restart: bool) -> Description:
    """Add to what the Trainer is given what can be read of the script that calls it."""
    inputs = ScriptInputs()
    loops, whole_loops = inputs.loops()
    of_loss, all_of_loss = inputs.of_loss()
    fractions, of_model = inputs.of_model()
    used = [name for name in inputs.variables() if is_setting(os.environ[name])]
    read = (*script_variables(sys.argv[:1]), *variable_digests(inputs.variables()))
    hints = own.hints | whole_loops | all_of_loss | of_model | {OUTPUT_DIR: output_dir}
    if inputs.renews_seed():
        hints.pop(SEED, None)
        own = replace(own, weights={})
    return replace(
        own,
        command=own.command | loops,
        settings=own.settings | inputs.calls(),
        values=own.values
        | of_loss
        | fractions
        | {f"{VARIABLE} {n}": text for n, text in variable_digests(used)},
        hints=hints | {f"{VARIABLE} {name}": text for name, text in read},
        source=inputs.source(),
        may_repeat=inputs.may_repeat(),
        is_looped=inputs.is_looped(),
        is_in_loop=may_restart and inputs.is_in_loop(),
        is_unread=inputs.has_unread_loop(),
    )


def _of_trainer(script: Mapping[str, str], program: Program | None, ranks: int) -> Description:
    # A later start may extend the job, and the script's own state may begin with the time or a random name.
    schedulers = script.get("the scheduler", "").split()
    names = [name for name in script if "." not in name or name.partition(".")[0] in schedulers]
    settings = {name: script[name] for name in names if name not in (LAYOUT, "epochs")} | {RANKS: str(ranks)}
    if program is None:
        return Description(settings=settings)
    shapes = sorted(text for text in program.tensors.values() if "[" in text)
    hints = {}
    values = {f"the tensors on {ranks} ranks": checksum_of(repr(shapes).encode())}
    if program.seed < CHOSEN_SEED:
        hints[SEED] = str(program.seed)
    if program.seed < CHOSEN_SEED and program.weights:
        # One job makes the same weights again only from the same random numbers, layout and libraries.
        made = checksum_of(repr((program.draws, ranks, sorted(program.versions.items()))).encode())[-6:]
        hints[f"{WEIGHTS} ({made})"] = program.weights
    weights = {}
    if program.seed < SYSTEM_SEED and program.weights:
        weights[checksum_of(repr((ranks, sorted(program.versions.items()))).encode())] = program.weights
    return Description(settings=settings, hints=hints, values=values | program.data, weights=weights)


def _rotate(job: StoredJob, step: RecordedStep | None) -> None:
    """Apply ``checkpoints_kept`` to all runs together. Each restart begins a run with a folder of its own,
    so a job that is often requeued would otherwise fill the disk. What ``step`` begins from stays."""
    saved = [location(one.path) for one in job.saved]
    if not saved or (run := read_run(saved[-1].parent)) is None:
        return
    seals = {path.name: read_seal(path) for path in saved}
    listed = [Checkpoint(name, seal.step, seal.lineage, seal.ledger) for name, seal in seals.items()]
    kept = [checkpoint for checkpoint in listed if checkpoint.rotates][-run.config.checkpoints_kept :]
    kept += kept_candidates(listed, run.config.checkpoints_kept)
    if step is not None:
        kept += [one for one in listed if step.checkpoint.endswith(f"/{one.name}") and one not in kept]
    kept += [] if listed[-1] in kept else [listed[-1]]
    for folder in run_folders(location(job.place), job.id):
        adopt_run(folder)
        settle(folder, kept, run.config.checkpoints_kept, resumed_at=listed[-1].step)
        if step is None or not step.checkpoint.endswith(f"{folder.name}/{INITIAL}"):
            _delete_if_own(folder / INITIAL, superseded(run.config.checkpoints_kept))
    if step is None or not step.folder:
        delete(location(job.place) / f"trial-{job.id}")


def _process() -> _Process:
    """Return this process's record. It hangs on the main thread, since simulated processes share modules."""
    records: dict[object, _Process] = vars(threading.main_thread()).setdefault("_fthsdp_process", {})
    new = _Process(f"{socket.gethostname()} {os.getpid()} {secrets.token_hex(4)}", [])
    return records.setdefault((os.getpid(), os.getcwd()), new)


def _agent() -> str:
    """Return text that only the workers of this process's torchrun agent have, or "" without torchrun."""
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return ""
    logs = os.environ.get("TORCHELASTIC_ERROR_FILE", "").rpartition("/attempt_")[0]  # it has a random name
    return f"{socket.gethostname()} {os.environ['TORCHELASTIC_RUN_ID']} {logs or os.getppid()}"
