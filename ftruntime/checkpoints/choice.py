"""Decides which stored job a start belongs to, and from which checkpoint it goes on (docs/resume.md).

``choose`` does no I/O. ``jobs.py`` reads what is stored, and every way to start brings its own facts. A job
whose store still knows it needs no choice: ``train/runs/decision.py`` says how a process enters that.

    the start                               action
    --------------------------------------  ---------------------------------------------
    is of one job, which has a checkpoint   CONTINUE from its newest
    names a checkpoint, or a job's folder   BRANCH from that, or from the job's newest
    may or may not be of a stored job       REFUSE, with the candidates and the remedy
    any other                               BEGIN
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from ftruntime.protocol.description import differing, some
from ftruntime.protocol.head import CANDIDATE
from ftruntime.protocol.proof import Result

ARGUMENTS: Final = "the arguments"
NAME: Final = "the name"
TASK: Final = "the task"  # of srun
RANKS: Final = "the number of ranks"
CALL: Final = "the call of"  # a function; the phases of a script differ in such a setting
LOOP: Final = "the loop variable"
VARIABLE: Final = "the variable"  # of the environment
WEIGHTS: Final = "the initial weights"
SEED: Final = "the seed"
OUTPUT_DIR: Final = "output_dir"
NAME_TRIALS: Final = "give each Trainer of a sweep its own job="
ALIKE: Final = "nothing tells it from another trial of a sweep"
TWINS: Final = f"an earlier job of this command looks the same, so a restart may stop: {NAME_TRIALS}"


class Description(msgspec.Struct, frozen=True):
    """Tells the jobs without a launcher apart. A name that only one of two descriptions has is ignored, so
    two descriptions without a difference may still be of two trials.

    command:     if this differs, it is another job: the arguments, ``job=``, the variables of loops
    settings:    what the Trainer is given, such as the optimizer's options
    values:      what tells trials apart if the script is a sweep: data, shapes, and numbers in the loss
    hints:       what may differ between two jobs, but also between two starts of one
    source:      a digest of the code, which tells an edited job from the next trial of a sweep
    may_repeat:  whether the script may make this Trainer several times, in a loop or through a library.
                 That alone casts no doubt on a job (``_is_doubted``)
    is_looped:   whether the script's own code shows that, by a loop or a callback, and not only a decorator
    is_in_loop:  whether a loop leads to a restartable Trainer, also a library's. That casts no doubt either
    is_testable: whether a step can be repeated, to compare its gradient
    is_unread:   whether it is made in a loop that has no variable which could be read
    weights:     a digest of a seeded script's initial weights, by one of the libraries that have made them
    """

    command: dict[str, str] = {}
    settings: dict[str, str] = {}
    hints: dict[str, str] = {}
    source: str = ""
    values: dict[str, str] = {}
    may_repeat: bool = False
    is_testable: bool = False
    is_unread: bool = False
    weights: dict[str, str] = {}
    is_looped: bool = False
    is_in_loop: bool = False

    def changes(self, other: Description) -> list[str]:
        loops = {f"{LOOP} {name}": text for name, text in other.command.items()}  # as 0.5 has stored them
        theirs = loops | other.settings | other.values | other.hints
        return differing(self.settings | self.values | self.hints, theirs)

    def is_edit_of(self, other: Description) -> bool:
        return other.source not in ("", self.source)

    def has_arguments_of(self, other: Description) -> bool:
        return self.command.get(ARGUMENTS) == other.command.get(ARGUMENTS)

    @property
    def is_named(self) -> bool:
        return self.command.get(NAME) != "job"

    @property
    def is_anonymous(self) -> bool:
        """Whether this may be a trial, and no name, folder or loop variable says which."""
        has_loop = any(name.startswith(LOOP) for name in self.command)
        return self.may_repeat and not (self.is_named or has_loop or self.hints.get(OUTPUT_DIR))


class HookEffect(enum.IntEnum):
    """What a job's update hooks have changed. No gradient shows whether a restart's hooks do the same."""

    NONE = 0
    STATE = 1  # only tensors in ``state=``, such as an average
    MODEL = 2  # weights, gradients, or options of the optimizer


class RecordedStep(msgspec.Struct, frozen=True, omit_defaults=True):
    """A gradient that a job has computed (``admission/_repeated_step.py``). Its weights are in a
    ``checkpoint`` or in a ``folder`` of their own, where the ranks share them if each file ``has_table``."""

    gradient: Result
    hooks: HookEffect
    checkpoint: str = ""
    folder: str = ""
    has_table: bool = False


class JobNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says how a job was last started. It is stored as ``job-ID.json`` beside the job's checkpoints.

    A launcher fills ``host`` to ``variables``, with checksums for what may hold secrets. Other jobs have:

    attempts:  for each Slurm job or torchrun agent that may restart the job, the attempt that last ran it
    loop:      whether the training loop has ``ended``, and was then ``followed`` by another Trainer in
               the same ``process``
    key:       ``Job.key``; "" for a job of release 0.4, which derives it from its initial state
    exported:  the last step that a framework has saved in its own format, into ``folder``
    number:    how many jobs that process had made before
    step:      one that the restart of a sweep repeats if the loop has ended, also by ``break``
    offered:   the ``number`` of the Trainer whose refusal has named this job as a candidate
    parent:    the checkpoint from which FTHSDP_BEGIN_WITH has made it begin
    left:      how the script has left the training loop early
    """

    host: str = ""
    folder: str = ""
    place: str = ""
    command: str = ""
    variables: tuple[tuple[str, str], ...] = ()
    attempts: dict[str, str] = {}
    description: Description = Description()
    process: str = ""
    loop: Literal["open", "ended", "followed"] = "open"
    key: str = ""
    exported: int = 0
    started_unix_s: float = 0.0
    number: int = 0
    step: RecordedStep | None = None
    offered: int | None = None
    parent: str = ""
    left: Literal["", "break", "error"] = ""

    def has_process_of(self, other: JobNote) -> bool:
        return bool(self.process) and (self.process, self.attempts) == (other.process, other.attempts)

    def has_variables_of(self, other: JobNote) -> bool:
        return not differing(dict(self.variables), dict(other.variables))

    def has_home_of(self, other: JobNote) -> bool:
        """Whether both were launched in one folder. Containers on one host may have the same paths, so the
        environment variables must match too."""
        return (self.host, self.folder) == (other.host, other.folder) and self.has_variables_of(other)

    def is_sibling_of(self, other: JobNote) -> bool:
        """Whether one Slurm job or torchrun agent has run both, with the same command line."""
        is_shared = not self.attempts.keys().isdisjoint(other.attempts)
        names = differing(self.description.command, other.description.command)
        return is_shared and ARGUMENTS not in names and TASK not in names

    def has_command_of(self, other: JobNote) -> bool:
        """Whether both are siblings with the same name and loop variables."""
        names = differing(self.description.command, other.description.command)
        return self.is_sibling_of(other) and not names

    def restarts(self, earlier: JobNote) -> bool:
        """Whether this is a later attempt at the command of ``earlier``."""
        return self.has_command_of(earlier) and bool(differing(self.attempts, earlier.attempts))


class Saved(NamedTuple):
    """A state from which a job can go on. They sort from the oldest to the newest: a later phase or run may
    have lower steps. A run that is not known to have begun comes first, since it may have failed to."""

    has_begun: bool
    phase: int
    run: int
    step: int
    path: str


class StoredJob(NamedTuple):
    """What ``place`` holds under one job's id.

    links:           names that it shares with the ids that it continues, or that continue it
    folder_is_gone:  whether this host sees that the folder in ``note`` no longer holds the job
    stopped_at:      the step at which its script has ended its newest run with ``job.stop()``, or 0
    name:            the ``job`` in the settings of its newest run, or ""
    """

    id: str
    place: str = ""
    note: JobNote = JobNote()
    saved: tuple[Saved, ...] = ()
    links: frozenset[str] = frozenset()
    folder_is_gone: bool = False
    stopped_at: int = 0
    name: str = ""

    @property
    def is_finished(self) -> bool:
        """A script that stops its job before the time limit goes on at its next requeue."""
        return self.note.loop == "followed" or (self.note.loop == "ended" and not self.stopped_at)


class Export(NamedTuple):
    """A framework's own checkpoint, from which a script asks to resume. ``job_id`` has written it, if any.
    Step 0 says that there is none yet. ``is_here`` says whether it lies in this start's output folder."""

    step: int
    job_id: str = ""
    is_here: bool = True


class Start(NamedTuple):
    """The facts of a start.

    job_id:      the id in the launcher's folder
    owns_place:  whether the checkpoints lie inside that folder, and so move with it
    given:       the jobs in the path of ``--begin-with``, with only the checkpoints below that path
    is_trial:    whether other arguments begin another job on the same host too
    """

    note: JobNote = JobNote()
    job_id: str = ""
    owns_place: bool = False
    given: Sequence[StoredJob] = ()
    export: Export | None = None
    is_trial: bool = False


class Action(enum.Enum):
    CONTINUE = enum.auto()
    BRANCH = enum.auto()
    BEGIN = enum.auto()
    REFUSE = enum.auto()


class Choice(NamedTuple):
    """What a start does. ``own`` are the stored jobs that it is a start of, even if they have saved nothing.
    ``message`` is the reason for a refusal, and otherwise a warning or "".

    candidates:   the jobs that a start without a launcher may be, first the one that it takes
    step:         the one that stays in the job's note
    is_doubted:   whether it must compute that step's gradient too, or else is refused after all
    needs_proof:  whether it is also refused if its gradients turn out to be random
    replaced:     a job that it may be, but trains anew; no later restart may take that one
    """

    action: Action
    checkpoint: str = ""
    own: Sequence[StoredJob] = ()
    message: str = ""
    candidates: Sequence[StoredJob] = ()
    step: RecordedStep | None = None
    is_doubted: bool = False
    needs_proof: bool = False
    replaced: StoredJob | None = None


class _Relation(enum.Enum):
    """What a stored job of the same command is to a restart."""

    SAME = enum.auto()
    OTHER = enum.auto()
    UNSURE = enum.auto()


def choose(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Return what ``start`` does, where ``jobs`` are stored."""
    found = _launched(start, jobs) if start.note.host else _restarted(start, jobs)
    # In a new folder, naming one of the job's own checkpoints is how an operator goes back to it.
    goes_back = start.note.host and any(job.place == start.note.place for job in start.given)
    if found.action is Action.CONTINUE and not goes_back:
        return found
    if start.export is not None and (resumed := _resumed(start, start.export, jobs)) is not None:
        return resumed._replace(own=resumed.own or found.own)
    # A restart has the FTHSDP_BEGIN_WITH of its first start, which does not say which job it is.
    if start.given and (start.note.host or found.action is not Action.REFUSE):
        if len(families := _families(start.given)) > 1:
            return _refusal("the folder holds several jobs", families, "name one checkpoint")
        return _named(start, jobs)._replace(own=found.own, replaced=found.replaced)
    return found


def _launched(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Find the job of a launcher that has no store yet. A job gets a new id each time it loses its folder."""
    here = start.note

    launched_here = _launched_as(here, jobs)

    def is_own(job: StoredJob) -> bool:
        if start.owns_place and job.note.folder == here.folder:  # any host that sees it sees this folder
            return True
        return job.id == start.job_id or job in launched_here

    def is_alike(note: JobNote) -> bool:
        """A pod that is made anew has the same paths and the same command, on another host."""
        return (note.folder, note.command) == (here.folder, here.command) and note.has_variables_of(here)

    # These ran without our launcher, or inside their own folder.
    homeless = _families(job for job in jobs if not job.note.host and not is_own(job))
    launched = [job for job in jobs if job.note.host]
    homes = list({tuple(one.id for one in _launched_as(job.note, jobs)): job for job in launched}.values())

    def with_linked(own: list[StoredJob]) -> list[StoredJob]:
        return own + [job for family in homeless if _are_linked(family, own) for job in family]

    if own := list(filter(is_own, jobs)):
        return _continued(with_linked(own))
    alike = [home.note for home in homes if is_alike(home.note)]
    candidates = [with_linked(_launched_as(note, jobs)) for note in alike]
    if not (candidates or start.is_trial):  # its arguments may only raise ``until``, or hold the time
        at_home = (_launched_as(home.note, jobs) for home in homes if here.has_home_of(home.note))
        saved = list(filter(_newest, map(with_linked, at_home)))
        candidates = saved if len(saved) == 1 else []
    candidates = candidates or [one for one in homeless if _newest(one) and not _are_linked(one, launched)]
    remedy = "name one with --begin-with, or give other --checkpoints to begin at step 0"
    if len(candidates) > 1 and any(map(_newest, candidates)):
        return _refusal(f"this launch may continue several jobs in {here.place}", candidates, remedy)
    if candidates:
        return _continued(candidates[0])
    if not homes:
        return Choice(Action.BEGIN)

    home = homes[0].note
    if len(homes) == 1:
        is_orphan = homes[0].folder_is_gone and home.host == here.host and home.has_variables_of(here)
        if home.place != here.place or (is_orphan and home.command == here.command):  # copied here, or lost
            return _continued(jobs)
        if is_orphan and _newest(jobs):
            return _refusal(f"the job of {home.folder}, which is gone, had another command", [jobs], remedy)
    return Choice(
        Action.BEGIN,
        message=f"{here.place} is also used by the job in {home.folder} on {home.host}; this is another job, "
        "and takes none of its checkpoints unless --begin-with names one",
    )


def _launched_as(note: JobNote, jobs: Sequence[StoredJob]) -> list[StoredJob]:
    """Return the ids with the home and the command of ``note``, and those that have continued them there."""
    at_home = [job for job in jobs if job.note.has_home_of(note)]
    links = {link for job in at_home if job.note.command == note.command for link in job.links if link}
    return [job for job in at_home if job.note.command == note.command or job.links & links]


def _restarted(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Find the job that an earlier attempt of this command has run."""
    siblings = [job for job in jobs if start.note.is_sibling_of(job.note)]
    return _recognised(start, [job for job in siblings if start.note.restarts(job.note)], siblings)


def _named(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Decide what a named checkpoint means to one Trainer. All Trainers of a process see FTHSDP_BEGIN_WITH.
    If their own command has written it, each goes on with its own job. Otherwise it is their base model."""
    here, own = start.note, start.note.description
    branch = Choice(Action.BRANCH, _newest(start.given))
    named = next((job for job in jobs if job.id == start.given[0].id), StoredJob(""))
    theirs = named.note.description
    if not here.process or here.process == named.note.process:
        return branch
    beside = [
        job for job in jobs if job.note.has_process_of(here) or job.note.attempts.keys() & here.attempts
    ]
    has_become_sweep = own.is_edit_of(theirs) and own.may_repeat and not theirs.may_repeat
    if has_become_sweep or not own.has_arguments_of(theirs):
        for job in (job for job in beside if job.note.parent == branch.checkpoint):
            names = own.changes(job.note.description)
            if SEED in names and (own.settings | own.values).keys().isdisjoint(names):
                why = "FTHSDP_BEGIN_WITH would give two seeds the same weights and random numbers"
                return _refusal(why, [start.given], "set it only for the command that has written it")
        warning = f"this Trainer too begins with {branch.checkpoint} (FTHSDP_BEGIN_WITH)"
        return branch._replace(message=warning if here.number else "")

    family = [job for job in jobs if job.note.has_process_of(named.note)]
    taken = {job.note.parent for job in beside if job.note.has_process_of(here)}
    taken |= {job.note.parent for job in beside if job.saved and job.note.attempts != here.attempts}
    trials = [job for job in family if not differing(own.command, job.note.description.command)]
    left = [job._replace(saved=start.given[0].saved) if job is named else job for job in trials]
    left = [job for job in left if _newest([job]) not in taken]
    is_first = not here.number and branch.checkpoint not in taken
    is_meant = bool(left) or not theirs.may_repeat or named.note.offered == 0  # then it may have got a name
    if is_first and len(family) == 1 and not named.note.number and is_meant:
        return branch
    found = _recognised(start, left, family)
    if found.replaced is not None:
        return cannot_tell(ALIKE, [found.replaced])
    if found.action is not Action.BEGIN:
        return found._replace(action=Action.BRANCH) if found.checkpoint else found
    why = "FTHSDP_BEGIN_WITH names a checkpoint of another Trainer of this command"
    if is_first and not found.own:
        return _refusal(why, [start.given], "unset it to begin at step 0, or name a copy to branch from it")
    return Choice(Action.BEGIN, message=f"{why}, so this one begins at step 0")


def _recognised(start: Start, earlier: Sequence[StoredJob], siblings: Sequence[StoredJob]) -> Choice:
    """Find this Trainer's job among the ``earlier`` ones. ``siblings`` are all jobs of its command line."""
    here, own = start.note, start.note.description
    named = [job for job in earlier if job.id in [one.id for one in start.given]]
    if named and named[0].note.offered == here.number:
        return _continued(named)
    trials = [job for job in siblings if not differing(own.command, job.note.description.command)]
    changes = {job.id: set(own.changes(job.note.description)) for job in trials}
    trials = [job for job in trials if not any(name.startswith(CALL) for name in changes[job.id])]
    closest = [job for job in earlier if not any(changes[one.id] < changes[job.id] for one in earlier)]
    doubted = {job.id for job in closest if _is_doubted(here, job, siblings)}
    relations = {
        job.id: _relation_in_sweep(here, job, trials) if job.id in doubted else _relation_alone(own, job)
        for job in closest
    }
    same = [job for job in closest if relations[job.id] is _Relation.SAME]
    candidates = same or [job for job in closest if relations[job.id] is _Relation.UNSURE]
    if named and named[0].note.number == here.number and (named[0] in candidates or len(changes) == 1):
        return _continued(named)._replace(candidates=named)
    if not _newest(candidates):
        has_twin = len(same) != 1 and any(not changes[job.id] for job in trials)
        warning = TWINS if has_twin else ""
        if not candidates and (other := next((job for job in closest if job.saved), None)):
            warning = (
                f"it takes {_newest([other])} for another trial's, since they differ in "
                f"{some(sorted(changes[other.id]))}: {_naming_remedy(own)}"
            )
        return Choice(Action.BEGIN, own=same[:1], message=warning)
    if not same:
        names = own.changes(candidates[0].note.description)
        why = f"it differs from the earlier start in {some(names)}" if names else ALIKE
        return cannot_tell(why, candidates)
    # The order alone says nothing, because a script may pass over the Trainers that have finished.
    in_turn = same if len(same) == 1 else [job for job in same if job.note.number == here.number]
    if len(in_turn) != 1:
        return cannot_tell("several jobs of this command are alike", same)
    (job,) = in_turn
    if job.id not in doubted:
        return _taken(own, job)
    alike = [other for other in same if other is not job]
    if _is_untestable_first_trial(own, job, siblings):
        return cannot_tell(ALIKE, same) if alike else _trained_anew(own, job)
    return _taken_in_sweep(here, job, alike)


def _is_doubted(here: JobNote, job: StoredJob, siblings: Sequence[StoredJob]) -> bool:
    """Whether there is evidence that the command makes another Trainer, which ``job`` may belong to."""
    own = here.description
    others = [other.note.description for other in siblings if other.id != job.id]
    if own.is_named:
        return any(other.command.get(NAME) in (None, own.command.get(NAME)) for other in others)
    has_second_trainer = others or here.number or job.note.number or job.note.loop == "followed"
    has_other_loop = any(name.startswith(LOOP) for name in own.changes(job.note.description))
    return bool(has_second_trainer) or has_other_loop


def _is_untestable_first_trial(own: Description, job: StoredJob, siblings: Sequence[StoredJob]) -> bool:
    """Whether ``job`` has looked like its command's only Trainer until its end, as when each trial has a
    process. It has then recorded only its warm-up, which shows neither a late penalty nor a hook."""
    note, step = job.note, _step_of(job, own)
    if step is None or step.folder or note.number:
        return False
    if note.description.is_in_loop and note.loop == "followed":  # it has died between its first two trials
        return False
    if not job.is_finished and not _is_early(step, job):  # as a long job that stops before each time limit
        return False
    trials = [other.note.description for other in siblings if _is_further_trial(other, job)]
    return not all(_is_selected(own, note.description, other) for other in trials)


def _is_further_trial(other: StoredJob, job: StoredJob) -> bool:
    """Another call is a stage. A restart that has saved no step may only have had a mistyped setting."""
    is_meant = other.note.attempts == job.note.attempts or any(saved.step for saved in other.saved)
    return other.id != job.id and is_meant and _calls(other.note) == _calls(job.note)


def _is_early(step: RecordedStep, job: StoredJob) -> bool:
    """Whether ``step`` is a warm-up from the first half of ``job``. That can miss a penalty that vanishes at
    the initial weights, or that is switched on later."""
    return not step.folder and 2 * (step.gradient.step + 1) < max(job.saved).step


def _is_selected(own: Description, first: Description, other: Description) -> bool:
    """Whether the sweep says that this start is the ``first`` trial and not the ``other``, as arguments
    would: by a name, an output folder, or a variable of a loop or of the environment."""
    names = set(other.changes(first)) - set(own.changes(first))
    has_variable = any(name.startswith((LOOP, VARIABLE, OUTPUT_DIR)) for name in names)
    return has_variable or bool(differing(other.command, first.command))


def _calls(note: JobNote) -> dict[str, str]:
    return {name: text for name, text in note.description.settings.items() if name.startswith(CALL)}


def _trained_anew(own: Description, job: StoredJob) -> Choice:
    """Begin a job in the place of ``job``. That gives the right model whichever trial this is, and happens
    once, since the new job records a late step. A refusal would have no safe remedy that keeps the other
    trials, because FTHSDP_BEGIN_WITH reaches all their processes."""
    warning = f"it does not take {_newest([job])}, since {ALIKE}: {_naming_remedy(own)}"
    return Choice(Action.BEGIN, message=warning, replaced=job)


def _taken(own: Description, job: StoredJob) -> Choice:
    """Continue ``job``. A sweep whose second trial was never seen may come here too, so this warns."""
    names = own.changes(job.note.description)
    warning = ""
    is_in_librarys_loop = own.is_in_loop and not own.is_looped
    if names or job.is_finished or own.is_anonymous or own.is_unread or is_in_librarys_loop:
        verb = "takes the finished" if job.is_finished else "continues the"
        although = f", although it differs in {some(names)}" if names else ""
        remedy = _naming_remedy(own)
        warning = f"this restart {verb} job of {_newest([job])}{although}; if that is another, {remedy}"
    step = _step_of(job, own) if own.is_in_loop else None  # its sweep may yet show itself
    return _continued([job])._replace(message=warning, candidates=[job], step=step)


def _taken_in_sweep(here: JobNote, job: StoredJob, alike: Sequence[StoredJob]) -> Choice:
    """Continue ``job``, in which no difference shows another trial, if that is known or can be tested."""
    own, theirs = here.description, job.note.description
    step = _step_of(job, own)
    is_in_doubt = not _keeps_order(here, job) and (bool(alike) or theirs.is_anonymous)
    is_last = job.note.loop == "ended" or here.number != job.note.number
    needs_proof = is_in_doubt and (
        bool(alike) or (job.is_finished and is_last) or (own.is_unread and job.note.left == "break")
    )
    if needs_proof and (step is None or (_is_early(step, job) and (alike or here.number != job.note.number))):
        return cannot_tell(ALIKE, [job])
    # The script may have ended it to be requeued, or as a trial that it now passes over.
    has_ended_early = not job.is_finished and (job.note.left == "break" or job.note.loop == "ended")
    if needs_proof or (is_in_doubt and has_ended_early and not own.is_edit_of(theirs)):
        if differing(own.weights, theirs.weights):
            return cannot_tell(f"it differs from the earlier start in {WEIGHTS}", [job])
        if step is not None and step.hooks >= (HookEffect.STATE if needs_proof else HookEffect.MODEL):
            return cannot_tell("another trial may differ only in what a hook changes", [job])
    choice = _taken(own, job)
    return choice._replace(candidates=[job, *alike], step=step, is_doubted=True, needs_proof=needs_proof)


def _keeps_order(here: JobNote, job: StoredJob) -> bool:
    """Whether this process has made the Trainers before ``job`` again, and so passes over none."""
    return here.number == job.note.number > 0


def _step_of(job: StoredJob, own: Description) -> RecordedStep | None:
    """Return the step that a start of ``job`` can repeat, if any. One that was interrupted just goes on."""
    theirs = job.note.description
    may_differ = RANKS in own.changes(theirs) or (own.is_edit_of(theirs) and not job.is_finished)
    has_ended = job.note.loop != "open" or job.note.left == "break"
    return job.note.step if has_ended and own.is_testable and job.saved and not may_differ else None


def _relation_alone(own: Description, job: StoredJob) -> _Relation:
    """Judge a job that is not doubted. It is this start's, unless that is seen to train something else."""
    names = set(own.changes(job.note.description))
    if RANKS in names:  # a script may derive any setting from it, and an elastic restart changes it
        return _Relation.SAME
    is_open, is_edited = job.note.loop == "open", own.is_edit_of(job.note.description)
    has_other_weights = any(name.startswith((SEED, WEIGHTS)) for name in names)
    if has_other_weights and is_edited and job.is_finished and own.is_looped:
        return _Relation.OTHER
    variables = {name for name in names if name.startswith(VARIABLE)}
    decisive = set(own.settings)
    if job.is_finished:
        decisive |= own.values.keys()
    elif own.is_looped or is_edited or (variables and not is_open):
        decisive |= own.values.keys() - variables
    if names.isdisjoint(decisive):
        return _Relation.SAME
    return _Relation.UNSURE if is_open or (is_edited and job.note.loop == "ended") else _Relation.OTHER


def _relation_in_sweep(here: JobNote, job: StoredJob, trials: Sequence[StoredJob]) -> _Relation:
    """Judge a doubted job by what the Trainer is given, and by other differences if this call may repeat."""
    own, theirs = here.description, job.note.description
    names = set(own.changes(theirs))
    is_open, is_edited = job.note.loop == "open", own.is_edit_of(theirs)
    if RANKS in names:
        is_elastic = not job.is_finished or (names == {RANKS} and job.note.loop == "followed")
        return _Relation.SAME if is_elastic else _Relation.UNSURE
    is_swept = any(names.intersection(trial.note.description.changes(theirs)) for trial in trials)
    is_sweep = own.may_repeat or len(trials) > 1
    has_other_variable = any(name.startswith(VARIABLE) for name in names)
    decisive = set(own.settings)
    if is_sweep or is_edited or job.is_finished or (has_other_variable and not is_open):
        decisive |= {name for name in own.values if is_swept or not (is_open and name.startswith(VARIABLE))}
    if names & decisive:
        if is_open:  # it may also have crashed, or run beside this one
            return _Relation.OTHER if is_swept and not is_edited else _Relation.UNSURE
        return (
            _Relation.UNSURE if is_edited and job.note.loop == "ended" and not is_swept else _Relation.OTHER
        )
    if is_open:
        return _relation_to_open(here, job, trials, names)
    if names and (is_sweep or has_other_variable or OUTPUT_DIR in names):
        return _relation_to_ended(own, job, names, is_swept)
    return _Relation.SAME


def _relation_to_open(
    here: JobNote, job: StoredJob, trials: Sequence[StoredJob], hints: set[str]
) -> _Relation:
    """Judge an interrupted job by the ``hints`` in which it differs. One counts only if it is all that tells
    two stored trials apart, since a name with the time in it differs between trials too."""
    own = here.description
    decisive = own.settings | own.values
    differences = [trial.note.description.changes(job.note.description) for trial in trials]
    swept = {name for names in differences if decisive.keys().isdisjoint(names) for name in names}
    if SEED in hints & swept:
        return _Relation.OTHER
    if own.may_repeat and not own.is_named and (job.note.left or _newest([job]).endswith(CANDIDATE)):
        # It may be a trial that has ended early, which the script now passes over.
        has_same_folder = own.hints.get(OUTPUT_DIR) and OUTPUT_DIR not in hints
        can_tell = has_same_folder or _keeps_order(here, job) or _step_of(job, own)
        if own.is_unread and len(trials) == 1 and not can_tell:
            return _Relation.UNSURE
        swept |= {name for name in hints if name.startswith((SEED, LOOP))}
    if swept.isdisjoint(hints - {OUTPUT_DIR}) or _keeps_order(here, job):
        return _Relation.SAME
    return _Relation.UNSURE


def _relation_to_ended(own: Description, job: StoredJob, hints: set[str], is_swept: bool) -> _Relation:
    """Judge a job that may be a sweep's earlier trial by the ``hints`` in which it differs."""

    def differs_in(*kinds: str) -> bool:
        return any(name.startswith(kinds) for name in hints)

    # Its loop variables have told it from its successor, and they are this start's.
    is_told_apart = job.note.loop == "followed" and not (is_swept or own.is_anonymous)
    if differs_in(SEED, WEIGHTS) and (job.is_finished or is_swept):  # no gradient shows these
        if not is_told_apart or differs_in(LOOP):
            return _Relation.OTHER
    if differs_in(LOOP) and not is_told_apart:
        return _Relation.OTHER
    if job.is_finished or is_swept:
        is_same = _step_of(job, own) is not None and not (is_swept and differs_in(VARIABLE))
    else:
        is_same = own.is_named or not differs_in(SEED, OUTPUT_DIR)
    if is_same:
        return _Relation.SAME
    return _Relation.OTHER if is_swept or job.note.loop == "followed" else _Relation.UNSURE


def _naming_remedy(description: Description) -> str:
    name = description.command.get(NAME)
    return f"give this Trainer another job= than {name!r}" if name and description.is_named else NAME_TRIALS


def cannot_tell(why: str, candidates: Sequence[StoredJob]) -> Choice:
    """Return the refusal of a restart that may be any of ``candidates``, or a new trial."""
    is_finished = all(job.is_finished for job in candidates)
    condition = "the script passes over no finished trial" if is_finished else "one is this Trainer's own"
    naming = _naming_remedy(candidates[0].note.description)
    remedy = f"{naming}, which begins it at step 0; only if {condition}, name it in FTHSDP_BEGIN_WITH"
    why = f"this restart cannot tell which job it is, since {why}"
    return _refusal(why, [[job] for job in candidates], remedy)._replace(candidates=candidates)


def _resumed(start: Start, export: Export, jobs: Sequence[StoredJob]) -> Choice | None:
    """Find the state that belongs to a framework's checkpoint. BEGIN means that only the framework has it."""
    here = [job for job in jobs if job.note.folder == start.note.folder]
    if not export.step:
        last = max(here, key=lambda job: job.note.started_unix_s, default=None)
        return _continued([last]) if last and last.saved and not last.note.exported else None
    for job in (job for job in jobs if job.id == export.job_id and job.saved):
        # The job's newest checkpoint may be later than its last export, as after SIGTERM.
        if export.is_here and job in here and export.step >= job.note.exported:
            return _continued([job])
        if of_step := [saved for saved in job.saved if saved.step == export.step]:
            return Choice(Action.BRANCH, max(of_step).path)
    return None if start.given else Choice(Action.BEGIN)


def _families(jobs: Iterable[StoredJob]) -> list[list[StoredJob]]:
    """Group the ids that are one job to its user, because each has continued another."""
    families: list[list[StoredJob]] = []
    for job in jobs:
        linked = [family for family in families if _are_linked(family, [job])]
        families = [family for family in families if family not in linked]
        families.append([*(other for family in linked for other in family), job])
    return families


def _are_linked(some_jobs: Sequence[StoredJob], others: Sequence[StoredJob]) -> bool:
    return any(job.links & other.links for job in some_jobs for other in others)


def _newest(jobs: Iterable[StoredJob]) -> str:
    every = [saved for job in jobs for saved in job.saved]
    return max(every).path if every else ""


def _continued(own: Sequence[StoredJob]) -> Choice:
    return Choice(Action.CONTINUE if _newest(own) else Action.BEGIN, _newest(own), own)


def _refusal(why: str, candidates: Iterable[Sequence[StoredJob]], remedy: str) -> Choice:
    names = ", ".join(_newest(family) or "a job without a checkpoint" for family in candidates)
    return Choice(Action.REFUSE, message=f"{why} ({names}): {remedy}")
