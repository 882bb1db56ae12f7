"""Says what a start does, and finds the stored job of a launcher. It does no I/O.

A launcher's job is known by its folder, and its ranks ask the table once they know the script
(``train/runs/_other_experiment.py``). A job without one is known by its experiment (``alone.py``).
"""

import shlex
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ftruntime.checkpoints.job_note import JobNote, StoredJob

from .table import Action, Case, Change, State, refusal, rule

Jobs = Sequence[StoredJob]


class Choice(NamedTuple):
    """What a start does. ``own`` are the stored jobs that it is a start of, even if they have saved nothing.
    ``message`` is the reason for a refusal, and otherwise a warning or "".

    twins:     the other jobs of its command that look the same
    replaced:  a job of its experiment that it goes on from by hand, or trains anew
    """

    action: Action
    checkpoint: str = ""
    own: Jobs = ()
    message: str = ""
    twins: Jobs = ()
    replaced: StoredJob | None = None


class Launch(NamedTuple):
    """The facts of a launcher that has no store yet.

    jobs:        all that are stored. A job gets a new id each time it loses its folder
    job_id:      the id in the launcher's folder
    owns_place:  whether the checkpoints lie inside that folder, and so move with it
    requeued:    the unfinished jobs that an earlier attempt of this Slurm job has launched
    awaited:     the notes of the jobs to which a launch of this command has come, without training yet
    """

    note: JobNote
    jobs: Jobs
    job_id: str
    owns_place: bool
    requeued: Jobs
    awaited: Sequence[JobNote | None]


def choose(launch: Launch) -> Choice:
    """Find the job of ``launch`` by the best evidence there is: its folder, its command or its Slurm job."""
    here, jobs = launch.note, launch.jobs
    inside = [job for job in jobs if launch.owns_place and job.note.folder == here.folder]  # for any host
    at_home = _launched_as(here, jobs)
    own = [job for job in jobs if job.id == launch.job_id or job in inside or job in at_home]
    launched = [job for job in jobs if job.note.host]
    # These ran without our launcher, or inside their own folder.
    homeless = _families(job for job in jobs if not job.note.host and job not in own)

    def with_linked(ids: Jobs) -> Jobs:
        return [*ids, *(job for family in homeless if _are_linked(family, ids) for job in family)]

    if own:
        return continued(with_linked(own))
    homes = list({tuple(one.id for one in _launched_as(job.note, jobs)): job for job in launched}.values())
    # A pod that is made anew has the same paths, on another host.
    notes = [home.note for home in homes if home.note.folder == here.folder]
    at_path = [(note, with_linked(_launched_as(note, jobs))) for note in notes]
    alike = [ids for note, ids in at_path if note.command == here.command and note.has_variables_of(here)]
    of_stage = [ids for note, ids in at_path if here.stage in note.stages or note in launch.awaited]
    slurm_job = {key for job in launch.requeued for key in job.attempts}
    made = [ids for _, ids in at_path if any(job.attempts.keys() & slurm_job for job in ids)]
    requeued = [ids for ids in made if any(job in launch.requeued for job in ids)]
    unlaunched = [ids for ids in homeless if newest(ids) and not _are_linked(ids, launched)]
    candidates = alike or of_stage or requeued or unlaunched
    case = Case(State.INTERRUPTED, Change.COMMAND, "named", is_restart=True, is_only=len(made) == 1)
    if candidates is requeued and rule(case) is Action.REFUSE:
        return refused("this requeue has other arguments than its unfinished job", candidates)
    if len(candidates) > 1 and any(map(newest, candidates)):
        return refused(f"this launch may continue several jobs in {here.place}", candidates)
    if candidates or not homes:
        return continued(candidates[0] if candidates else [])
    return _beside(here, homes, jobs)


def _beside(here: JobNote, homes: Jobs, jobs: Jobs) -> Choice:
    """Decide for a launch that none of the ``homes`` has. The only one may have been copied here, or lost."""
    home = max(homes, key=lambda job: job.note.has_home_of(here)).note
    if len(homes) == 1:
        is_orphan = homes[0].folder_is_gone and home.host == here.host and home.has_variables_of(here)
        if home.place != here.place or (is_orphan and home.command == here.command):
            return continued(jobs)
        if is_orphan and newest(jobs):
            return refused(f"the job of {home.folder}, which is gone, had another command", [jobs])
    last = newest(_launched_as(home, jobs))
    way = f"; to continue that one instead, empty the folder and add --begin-with {shlex.quote(last)}"
    shared = f"{here.place} is also used by the job in {home.folder} on {home.host}"
    return Choice(Action.BEGIN, message=f"{shared}, and this is another job{last and way}")


def branched(given: Jobs) -> Choice:
    """Choose among the jobs in a path that the user has named."""
    if len(families := _families(given)) > 1:
        return refused("the folder holds several jobs", families, "name one checkpoint", "name none")
    return Choice(Action.BRANCH, newest(given))


def continued(own: Jobs) -> Choice:
    return Choice(Action.CONTINUE if newest(own) else Action.BEGIN, newest(own), own)


def refused(
    why: str,
    candidates: Iterable[Jobs],
    to_continue: str = "name one with --begin-with",
    to_begin: str = "give other --checkpoints",
) -> Choice:
    names = ", ".join(newest(family) or "a job without a checkpoint" for family in candidates)
    return Choice(Action.REFUSE, message=refusal(f"{why} ({names})", to_continue, to_begin))


def newest(jobs: Iterable[StoredJob]) -> str:
    every = [saved for job in jobs for saved in job.saved]
    return max(every).path if every else ""


def _launched_as(note: JobNote, jobs: Jobs) -> Jobs:
    """Return the ids with the home and the command of ``note``, and those that have continued them there."""
    at_home = [job for job in jobs if job.note.has_home_of(note)]
    links = {link for job in at_home if job.note.command == note.command for link in job.links if link}
    return [job for job in at_home if job.note.command == note.command or job.links & links]


def _families(jobs: Iterable[StoredJob]) -> list[Jobs]:
    """Group the ids that are one job to its user, because each has continued another."""
    families: list[Jobs] = []
    for job in jobs:
        linked = [family for family in families if _are_linked(family, [job])]
        families = [family for family in families if family not in linked]
        families.append([*(other for family in linked for other in family), job])
    return families


def _are_linked(some_jobs: Jobs, others: Jobs) -> bool:
    return any(job.links & other.links for job in some_jobs for other in others)
