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

RANKS: Final = "the number of ranks"
CALL: Final = "the call of"  # a function; the phases of a script differ in such a setting
WEIGHTS: Final = "the initial weights"
SEED: Final = "the seed"
OUTPUT_DIR: Final = "output_dir"
TWINS: Final = (
    "an earlier job of this command looks the same, so a restart would stop: give each Trainer its own "
    "job=, or each command an argument of its own"
)


class Description(msgspec.Struct, frozen=True):
    """Tells the jobs without a launcher apart. A name that only one of two descriptions has is ignored.

    command:   if this differs, it is another job: the arguments, the task of srun, the variables of loops
    settings:  what decides the result, such as the optimizer's options
    hints:     what may differ between two jobs, but also between two starts of one
    source:    a digest of the code, which tells an edited job from the next trial of a sweep
    """

    command: dict[str, str] = {}
    settings: dict[str, str] = {}
    hints: dict[str, str] = {}
    source: str = ""

    def changes(self, other: Description) -> list[str]:
        return differing(self.hints | self.settings, other.hints | other.settings)


class JobNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """Says how a job was last started. It is stored as ``job-ID.json`` beside the job's checkpoints.

    A launcher fills ``host`` to ``variables``, with checksums for what may hold secrets. Other jobs have:

    attempts:  for each Slurm job or torchrun agent that may restart the job, the attempt that last ran it
    loop:      whether the training loop has ``ended``, and was then ``followed`` by another Trainer in
               the same ``process``
    key:       ``Job.key``; "" for a job of release 0.4, which derives it from its initial state
    exported:  the last step that a framework has saved in its own format, into ``folder``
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

    def has_variables_of(self, other: JobNote) -> bool:
        return not differing(dict(self.variables), dict(other.variables))

    def has_home_of(self, other: JobNote) -> bool:
        """Whether both were launched in one folder. Containers on one host may have the same paths, so the
        environment variables must match too."""
        return (self.host, self.folder) == (other.host, other.folder) and self.has_variables_of(other)

    def has_command_of(self, other: JobNote) -> bool:
        """Whether one Slurm job or torchrun agent has run both, with the same command."""
        is_shared = not self.attempts.keys().isdisjoint(other.attempts)
        return is_shared and not differing(self.description.command, other.description.command)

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
    """

    id: str
    place: str = ""
    note: JobNote = JobNote()
    saved: tuple[Saved, ...] = ()
    links: frozenset[str] = frozenset()
    folder_is_gone: bool = False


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
    """

    note: JobNote = JobNote()
    job_id: str = ""
    owns_place: bool = False
    given: Sequence[StoredJob] = ()
    export: Export | None = None


class Action(enum.Enum):
    CONTINUE = enum.auto()
    BRANCH = enum.auto()
    BEGIN = enum.auto()
    REFUSE = enum.auto()


class Choice(NamedTuple):
    """What a start does. ``own`` are the stored jobs that it is a start of, even if they have saved nothing.
    ``message`` is the reason for a refusal, and otherwise a warning or ""."""

    action: Action
    checkpoint: str = ""
    own: Sequence[StoredJob] = ()
    message: str = ""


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
        return Choice(Action.BRANCH, _newest(start.given), found.own)
    return found


def _launched(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Find the job of a launcher that has no store yet. A job gets a new id each time it loses its folder."""
    here = start.note

    def is_own(job: StoredJob) -> bool:
        if start.owns_place and job.note.folder == here.folder:  # any host that sees it sees this folder
            return True
        return job.id == start.job_id or here.has_home_of(job.note)

    def is_alike(note: JobNote) -> bool:
        """A pod that is made anew has the same paths and the same command, on another host."""
        return (note.folder, note.command) == (here.folder, here.command) and note.has_variables_of(here)

    # These ran without our launcher, or inside their own folder.
    homeless = _families(job for job in jobs if not job.note.host and not is_own(job))
    launched = [job for job in jobs if job.note.host]
    homes = list({(job.note.host, job.note.folder, job.note.variables): job for job in launched}.values())

    def with_linked(own: list[StoredJob]) -> list[StoredJob]:
        return own + [job for family in homeless if _are_linked(family, own) for job in family]

    if own := list(filter(is_own, jobs)):
        return _continued(with_linked(own))
    alike = [home.note for home in homes if is_alike(home.note)]
    candidates = [with_linked([job for job in launched if job.note.has_home_of(note)]) for note in alike]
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


def _restarted(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Find the job that an earlier attempt of this command has run. Their order says nothing, because a
    script may pass over the Trainers that have finished."""
    own = start.note.description
    earlier = [job for job in jobs if start.note.restarts(job.note)]
    if named := [job for job in earlier if job.id in [one.id for one in start.given]]:
        return _continued(named[:1])

    def changes(job: StoredJob) -> list[str]:
        return own.changes(job.note.description)

    trials = [job.note.description for job in jobs if start.note.has_command_of(job.note)]
    trials = [trial for trial in trials if not any(name.startswith(CALL) for name in own.changes(trial))]
    swept = {name for trial in trials for name in trial.changes(trials[0])} - {RANKS}
    exact = [job for job in earlier if not changes(job)]
    exact = exact or [job for job in earlier if changes(job) == [RANKS] and job.note.loop != "ended"]
    if len(exact) == 1:
        return _continued(exact)
    possible = [job for job in earlier if not _is_other_trial(own, job.note, swept)]
    fitting = [job for job in possible if not _other_settings(own, job.note)]
    candidates = exact or fitting or possible
    if not exact and len(fitting) == 1 and fitting[0].note.loop == "open":
        names = changes(fitting[0])
        # A name with the time in it differs between trials too.
        if RANKS in names or swept.isdisjoint(set(names) - {OUTPUT_DIR, SEED}):
            warning = f"this restart continues its job, although it differs in {some(names)}"
            return _continued(fitting)._replace(message=warning)
    if not _newest(candidates):
        has_twin = any(not own.changes(trial) for trial in trials)
        return Choice(Action.BEGIN, own=exact[:1], message=TWINS if has_twin else "")
    why = "several jobs of this command are alike"
    remedy = "set FTHSDP_BEGIN_WITH to continue one, or start anew to begin at step 0"
    if exact:
        remedy += "; Trainers that differ in job= are told apart"
    else:
        why = f"it differs from the earlier start in {some(changes(candidates[0]))}"
    return _refusal(
        f"this restart cannot tell which job it is, since {why}", [[j] for j in candidates], remedy
    )


def _other_settings(own: Description, note: JobNote) -> list[str]:
    names = differing(own.settings, note.description.settings)
    # A script may derive any setting from the number of ranks, which an elastic restart changes.
    return [] if RANKS in names else names


def _is_other_trial(own: Description, note: JobNote, swept: set[str]) -> bool:
    """Whether the job of ``note`` is another one of a sweep, and not this one after a change. ``swept`` names
    what the jobs of this command are known to differ in."""
    settings = _other_settings(own, note)
    is_edited = note.description.source not in ("", own.source)
    if note.loop == "open":  # it may also have crashed, or run beside this one
        return not is_edited and not swept.isdisjoint(settings)
    has_other_weights = any(name.startswith(WEIGHTS) for name in settings)
    if has_other_weights or not swept.isdisjoint(own.changes(note.description)):
        return True
    # A script that ends its loop before the time limit goes on at its next requeue.
    return bool(settings) and not (is_edited and note.loop == "ended")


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
