"""Chooses the checkpoint with which the job in a launcher's folder begins (docs/checkpoints.md)."""

import contextlib
import shlex
from collections.abc import Collection
from pathlib import Path
from typing import Final

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints._kept import keep_file, protect
from ftruntime.checkpoints.catalogue import below
from ftruntime.checkpoints.inventory import checkpoints_of, launched_jobs, note_launch, read_launch
from ftruntime.checkpoints.jobs import awaiting, given_jobs, job_notes, next_note, note_job, propose_note
from ftruntime.checkpoints.object_path import is_url, location
from ftruntime.checkpoints.runs import INITIAL
from ftruntime.checkpoints.unlisted import seal_unlisted
from ftruntime.log.noted_config import has_config
from ftruntime.observe import inform, say
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores.durable import LOG

from .alive import Sign
from .begin_with import BeginWith
from .choice import Choice, Jobs, Launch, branched, choose, continued, newest
from .experiment import restarts, slurm_attempt
from .table import Action, refusal

# These describe the processes of the job that a store has known.
OF_THE_STORE: Final = ("lives", "journals", "store")


def find(folder: Path, place: Path) -> Choice:
    """Return what a launch in ``folder`` would do with only the checkpoints in ``place``. Raises OSError,
    BadCheckpoint and ConfigError."""
    return choose(_facts(folder, place))


def _facts(folder: Path, place: Path) -> Launch:
    here, jobs = launched_jobs(folder, place)
    earlier = (job for job in jobs if job.saved and restarts(slurm_attempt(), job.attempts))
    requeued = [job for job in earlier if not keep_file(location(newest([job]))).exists()]
    owns_place = place.resolve().parent == folder.resolve()
    return Launch(here, jobs, read_launch(folder).job_id, owns_place, requeued, awaiting(place, here))


def names_newest(folder: Path, checkpoints: Path, given: Path | None) -> bool:
    """Whether ``given`` is the newest checkpoint of the job in ``folder``, or a folder that holds it."""
    try:
        last = given and find(folder, checkpoints).checkpoint
    except BadCheckpoint:  # its ranks report that
        return False
    return bool(given and last and given.resolve() in (path := location(last).resolve(), *path.parents))


def first_checkpoint(
    folder: Path, checkpoints: Path, given: Path | None, given_to: Collection[str] = ()
) -> str:
    """Return the checkpoint that the job in ``folder`` begins with, or "" if it begins with none.

    That is the checkpoint ``given``, or the last one in ``checkpoints`` if only checkpoints are left of the
    job. The choice is made once, because every life must begin with the same checkpoint even if newer ones
    exist by then. Ranks read it only until the job has stored its own initial state. ``given_to`` are the
    ids under which an earlier release has begun with ``given``. Raises ConfigError and OSError.
    """
    launch = read_launch(folder)
    first = launch.begins_with
    if first and not (is_url(first) or Path(first).is_absolute()):
        first = str(checkpoints.resolve() / first)
    repeated = given is None or _is_repeated(given, launch.given, location(first))
    has_begun = has_config(folder / "journals")
    if has_begun and not repeated and names_newest(folder, checkpoints, given):
        return first
    if has_begun and not repeated:
        began = f"with {first}" if first else f"without {given}"
        way = f"leave --begin-with out, and run `fthsdp tell {shlex.quote(str(folder))} go-back STEP`"
        raise ConfigError(
            refusal(f"{folder} has a job already, which began {began}", way, "give another --folder")
        )
    # If the ranks could not read the job's own checkpoint, the operator may have removed it since.
    chooses_again = not has_begun and checkpoints.resolve() in location(first).parents
    if repeated and (folder / "lives").exists() and not chooses_again:
        BeginWith(folder, checkpoints, given).store()
        if given is not None and has_begun:
            inform(f"{folder} holds a job that has begun already, so --begin-with {given} is not used again")
        return first
    try:
        first = _choose(folder, checkpoints, given, given_to)
    except BadCheckpoint as error:
        raise ConfigError(str(error)) from None
    path = location(first)
    is_own = first and path.parent.parent == checkpoints.resolve()  # it then moves with the folder
    note_launch(
        folder, begins_with=f"{path.parent.name}/{path.name}" if is_own else first, given=str(given or "")
    )
    return first


def _choose(folder: Path, checkpoints: Path, given: Path | None, given_to: Collection[str]) -> str:
    launch = _facts(folder, checkpoints)
    choice = choose(launch)
    strangers = [job for job in launch.jobs if job not in choice.own]
    if not has_config(folder / "journals") and any(checkpoints.glob("*/unlisted-*.json")):
        seal_unlisted(checkpoints, [job.id for job in strangers if job.note.host])
        choice = find(folder, checkpoints)
    flag = BeginWith(folder, checkpoints, given)
    begun = flag.saved_since(launch.note, choice.own, given_to)
    if was_applied := any(saved.has_begun for job in begun for saved in job.saved):
        choice = continued(begun)  # or each replacement of a lost launcher would go back to ``given`` again
    elif given and (choice.action is not Action.CONTINUE or checkpoints.resolve() in given.resolve().parents):
        named = given_jobs(given)  # only now, since the one with which the job once began may be gone
        goes_back = any(job.place == launch.note.place for job in named)
        if goes_back or choice.action is not Action.CONTINUE:
            choice = branched(named)._replace(own=choice.own)
    if choice.action is Action.REFUSE:
        raise ConfigError(choice.message)
    _take_over(checkpoints, launch, choice.own, {job.id for job in strangers})
    base = location(choice.checkpoint).resolve()
    if choice.action is Action.BRANCH and base.parent.parent == checkpoints.resolve():
        try:
            protect(base)
        except OSError:  # another job's folder may be read-only, and the branch links or copies its base
            if choice.own:
                raise
    flag.store()
    if choice.message:
        say(choice.message)
    if was_applied:
        say(
            f"the job has saved since it began there, so --begin-with {given} is not used again; "
            "to go back once more, first launch without it; a new trial needs its own --folder"
        )
    elif given is not None and choice.action is Action.CONTINUE:
        inform(f"{checkpoints} holds the job's own checkpoints, so --begin-with {given} is not used")
    elif given is not None and choice.checkpoint != str(given):
        inform(f"the job begins with {choice.checkpoint}, the newest intact checkpoint in {given}")
    return choice.checkpoint and str(location(choice.checkpoint).resolve())


def _take_over(place: Path, launch: Launch, own: Jobs, strangers: Collection[str]) -> None:
    """Make the launch's id one of those of its ``own`` jobs, by giving it their note. ``strangers`` are the
    ids of other jobs, whose notes from release 0.6 may equal those."""
    notes, here = job_notes(place), launch.note
    launched = [job for job in own if job.note.host and job.id in notes]
    homes = [notes[job.id] for job in launched]
    ids = [one for one, note in notes.items() if note in homes and one not in strangers]  # also without a run
    twins = [one for one, note in notes.items() if (note.folder, note.stage) == (here.folder, here.stage)]
    for job_id in sorted({*ids, *twins, *(job.id for job in own)} - {launch.job_id}):
        _refuse_live(place, job_id)
    if launched:
        last = max(launched, key=lambda job: job.saved[-1:]).note
        here = next_note(place, launch.job_id) or here
        for job_id in sorted({one for one in (*ids, launch.job_id) if notes.get(one) != last}):
            note_job(place, job_id, last)
        propose_note(place, launch.job_id, here)


def refuse_live_folder(folder: Path, given: str = "") -> None:
    """Raise ConfigError if the job of ``folder`` runs in a copy of it, or on a host with its own locks. A
    killed job's sign may have moved with its checkpoints, to the place that is now ``given``."""
    with contextlib.suppress(OSError):  # the test of the storage reports that
        if job_id := read_launch(folder).job_id:
            _refuse_live(place := checkpoints_of(folder), job_id)
            if given and location(given) != place:
                _refuse_live(location(given), job_id)


def _refuse_live(place: Path, job_id: str) -> None:
    sign = Sign(place, job_id, slurm_attempt())
    if not sign.is_free():
        anew = "give another --folder and other --checkpoints"
        raise ConfigError(refusal(f"the job in {place} is still running", "stop it first", anew))
    sign.close()


def loses_nothing(folder: Path, checkpoints: Path, begin_with: str) -> bool:
    """Return whether the job in ``folder`` can start from ``begin_with`` without passing over a newer
    checkpoint of its own."""
    try:
        last = find(folder, checkpoints).checkpoint
    except BadCheckpoint, ConfigError, OSError:
        return False
    return not last or Path(last).name in (INITIAL, Path(begin_with).name)


def has_run(folder: Path) -> bool:
    return has_config(folder / "journals") and any(folder.glob("journals/*.log"))


def forget_lost_store(folder: Path, checkpoints: Path, empty: str = "") -> None:
    """If the store's log is gone, or ``empty`` names an external store without the job, move aside the
    job's journals, counts of lives and choice of first checkpoint. The job then continues from its
    checkpoints instead of waiting for the store's content. Raises OSError and ConfigError."""
    log = folder / "store" / LOG
    if not has_run(folder) or (log.exists() and not empty):
        return
    if not any(checkpoints.glob("*/*")):  # a job stores at least its initial state
        why = f"the job in {folder} has lost its store, and {checkpoints} is empty"
        anew = f"delete {folder / 'journals'} and {folder / 'lives'}"
        raise ConfigError(refusal(why, "mount or restore either", anew))
    aside = folder / f"lost-store-{len(list(folder.glob('lost-store-*')))}"
    aside.mkdir()
    note_launch(folder, begins_with="", given="")
    for name in OF_THE_STORE:
        if (folder / name).exists():
            (folder / name).rename(aside / name)
    loss = f"the store at {empty} is empty" if empty else f"{log} is missing"
    say(f"{loss}, so only checkpoints are left of the job; its journals are in {aside}")


def _is_repeated(given: Path, given_before: str, chosen: Path) -> bool:
    """Return whether ``given``, this launch's ``--begin-with``, names the checkpoint that an earlier launch
    has ``chosen``. That checkpoint may have been moved or deleted since."""
    if str(given) == given_before or given.resolve() in (chosen, *chosen.parents):
        return True
    return bool(chosen.name) and (
        given.name == chosen.name or any(path.name == chosen.name for path in below(given, 3))
    )
