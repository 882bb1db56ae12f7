"""Finds the stored job that a start belongs to, and asks ``table.py`` what to do with it. It does no I/O.

A launcher's job is known by its folder, and its ranks ask the table once they know the script
(``train/runs/_finished_job.py``). A job without a launcher is known by its experiment.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from ftruntime.checkpoints.job_note import (
    ARGUMENTS,
    EXPORT,
    NAME,
    OUTPUT_DIR,
    RANKS,
    SEED,
    TASK,
    VARIABLE,
    WEIGHTS,
    Description,
    HookEffect,
    JobNote,
    StoredJob,
)
from ftruntime.protocol.description import CHOSEN_SEED, differing, some

from .table import Action, Case, Change, State, changes_in, rule

NAME_TRIALS: Final = "give each Trainer of a sweep its own job="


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
    requeued:    the unfinished jobs that an earlier attempt of this Slurm job has launched
    awaited:     the notes of the jobs to which a launch of this command has come, without training yet
    taken:       the jobs of this process's earlier Trainers
    is_base:     whether ``given`` is known to be a base model, and not one of this command's jobs
    can_test:    whether it can repeat a step
    """

    note: JobNote = JobNote()
    job_id: str = ""
    owns_place: bool = False
    given: Sequence[StoredJob] = ()
    export: Export | None = None
    requeued: Sequence[StoredJob] = ()
    awaited: Sequence[JobNote | None] = ()
    taken: Collection[str] = ()
    is_base: bool = False
    can_test: bool = False


class Choice(NamedTuple):
    """What a start does. ``own`` are the stored jobs that it is a start of, even if they have saved nothing.
    ``message`` is the reason for a refusal, and otherwise a warning or "".

    twins:     the other jobs of its command that look the same
    replaced:  a job of its experiment that it goes on from by hand, or trains anew
    """

    action: Action
    checkpoint: str = ""
    own: Sequence[StoredJob] = ()
    message: str = ""
    twins: Sequence[StoredJob] = ()
    replaced: StoredJob | None = None


def choose(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Return what ``start`` does, where ``jobs`` are stored."""
    here = start.note
    found = _launched(start, jobs) if here.host else _alone(start, jobs)
    # In a new folder, naming one of the job's own checkpoints is how an operator goes back to it.
    goes_back = here.host and any(job.place == here.place for job in start.given)
    if found.action in (Action.CONTINUE, Action.TEST) and not goes_back:
        return found
    if start.export is not None and (resumed := _resumed(start, start.export, jobs)) is not None:
        return resumed._replace(own=resumed.own or (found.own if found.action is Action.BEGIN else ()))
    if not start.given:
        return found
    if len(families := _families(start.given)) > 1:
        return _refusal("the folder holds several jobs", families, "name one checkpoint")
    if here.host or not here.process:
        return Choice(Action.BRANCH, newest(start.given), found.own)
    # A restart has the FTHSDP_BEGIN_WITH of its first start, which does not say which job it is.
    if found.action is Action.REFUSE and start.given[0].id not in [job.id for job in found.twins]:
        return found
    named = _named(start, jobs, found.replaced)
    return named._replace(own=named.own or found.own, replaced=named.replaced or found.replaced)


def restarts(attempts: Mapping[str, str], earlier: Mapping[str, str]) -> bool:
    """Whether ``attempts`` are later ones of a Slurm job or torchrun agent in ``earlier``."""
    return bool(differing(attempts, earlier))


def state_of(job: StoredJob) -> State:
    """A script that stops its job before the time limit goes on at its next requeue. One that catches an
    error may go on to another trial, or try the same again."""
    note = job.note
    if job.is_alive:
        return State.ALIVE
    if note.loop == "followed":
        return State.STOPPED if note.left == "error" else State.FINISHED
    if note.loop == "ended":
        return State.STOPPED if job.stopped_at else State.FINISHED
    return State.STOPPED if note.left == "break" else State.INTERRUPTED


def differences(own: Description, job: StoredJob, is_restart: bool = False) -> dict[str, Change]:
    """Return the kind of everything in which ``own`` differs from the experiment of ``job``."""
    theirs = job.note.description
    ours, stored = (one.settings | one.values | one.hints | one.command for one in (own, theirs))
    found = dict.fromkeys(differing(ours, stored), Change.SETTINGS)
    if RANKS in found and is_restart and state_of(job) is not State.FINISHED:
        found = {name: kind for name, kind in found.items() if name not in own.settings | own.values}
    for name in found:
        if name.startswith((ARGUMENTS, VARIABLE, OUTPUT_DIR, EXPORT)):
            found[name] = Change.COMMAND
        elif name == SEED:
            is_chosen = max(int(ours[SEED]), int(stored[SEED])) < CHOSEN_SEED
            found[name] = Change.SEED if is_chosen else Change.WEIGHTS
    if differing(own.weights, theirs.weights):
        found[WEIGHTS] = Change.WEIGHTS
    for name in differing(files := own.files or {}, then := theirs.files or {}):
        if set(files[name].split()).isdisjoint(then[name].split()):
            found[name] = Change.SOURCE if name.endswith(".py") else Change.SOURCE | Change.SETTINGS
    return found


def _changes(own: Description, job: StoredJob, is_restart: bool = False) -> Change:
    return changes_in(differences(own, job, is_restart))


def _alone(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Find the job of a start without a launcher: one that it restarts, or one that was interrupted."""
    here = start.note
    own = {job.id for job in jobs if restarts(here.attempts, job.note.attempts)}
    # A job from which the user has gone on elsewhere may have been alive, or have waited for its requeue.
    heirs = (job for job in jobs if job.note.replaces not in own or job.note.attempts.keys() & here.attempts)
    replaced = {job.note.replaces for job in heirs}
    jobs = [job for job in jobs if job.note.process and job.id not in replaced]
    restarted = [job for job in jobs if job.id in own]
    # A process that has continued a later Trainer's job has left the notes of the earlier ones as they were.
    processes = {job.note.process for job in restarted}
    elsewhere = [job for job in jobs if job.note.attempts.keys().isdisjoint(here.attempts)]
    restarted += [job for job in elsewhere if job.note.process in processes and job.note.loop == "followed"]
    found = _among(start, restarted, jobs, restarted)
    if found.action is Action.REFUSE:  # this may be a trial that an earlier job of a chain has ended
        same = [job for job in elsewhere if not _changes(here.description, job)]
        has_ended = (State.FINISHED, State.STOPPED)
        same = [job for job in same if state_of(job) in has_ended and job not in restarted]
        same = sorted(same, key=_age)[-1:]  # earlier submissions have finished it too
        if (other := _among(start, same, jobs, same)).action in (Action.TEST, Action.CONTINUE):
            return other
    if found.action is not Action.BEGIN or found.replaced or not here.process:
        return found
    interrupted = [
        job
        for job in jobs
        if state_of(job) is State.INTERRUPTED and job.saved and job.id not in start.taken
        if job.note.description.command.get(ARGUMENTS) == here.description.command[ARGUMENTS]
        if not _changes(here.description, job) & (Change.COMMAND | Change.SOURCE)
        if job.note.parent == newest(start.given) or (job.note.replaces and not start.given)
    ]
    # The Trainers that came before an interrupted one in its process or batch job are restarted with it.
    for job in sorted(interrupted, key=lambda job: (bool(differences(here.description, job)), -_age(job))):
        is_chain = job.note.attempts.keys().isdisjoint(here.attempts)
        family = [
            one for one in jobs if one.note.process == job.note.process or (is_chain and _is_beside(one, job))
        ]
        family = [one for one in family if one.note.shares(here, ARGUMENTS)]
        ended = [one for one in family if state_of(one) in (State.FINISHED, State.STOPPED)]
        if (other := _among(start, family, jobs, ended)).action is not Action.BEGIN or other.replaced:
            return other
    return found


def _age(job: StoredJob) -> float:
    return job.note.started_unix_s


def _among(
    start: Start,
    candidates: Sequence[StoredJob],
    jobs: Sequence[StoredJob],
    restarted: Sequence[StoredJob],
    is_named: bool = False,
) -> Choice:
    """Choose among ``candidates``, of which the start is a restart of those ``restarted``."""
    here, own = start.note, start.note.description
    processes = {job.note.process for job in candidates}
    peers = [job for job in jobs if job.note.process in processes or job.note.attempts.keys() & here.attempts]
    peers = [job for job in peers if job.note.shares(here, TASK)]
    candidates = [job for job in candidates if job in peers and job.note.shares(here, NAME)]
    changes = {job.id: _changes(own, job, job in restarted) | _of_base(start, job) for job in peers}
    of_command = [job for job in peers if Change.COMMAND not in changes[job.id]]

    def case(job: StoredJob, twins: Sequence[StoredJob] = ()) -> Case:
        state, step, changed = state_of(job), job.note.step, changes[job.id]
        is_resized = RANKS in differences(own, job)
        has_step = bool(step and start.can_test and not is_resized)
        if step and step.hooks is not HookEffect.NONE and (twins or state is State.FINISHED):
            has_step = False
        # Releases up to 0.11 have recorded no step where a loop variable told their trials apart.
        is_in_turn = job.is_old and job.note.loop == "followed" and job.note.number == here.number
        is_trusted = not has_step and (is_in_turn or (is_named and not twins))
        rivals = [one for one in peers if one.id != job.id and _is_rival(one, job, Change.COMMAND in changed)]
        is_given = not (start.is_base or Change.COMMAND in changed) and _is_given(start, job)
        return Case(
            state,
            changed,
            is_given=is_given and (Change.SETTINGS not in changed or job.note.number == here.number),
            is_restart=job in restarted,
            is_only=not rivals,
            has_name=is_trusted or (own.command[NAME] != "job" and not twins),
            has_step=has_step,
            has_twin=bool(twins),
        )

    def may_be_own(job: StoredJob) -> bool:
        changed, is_last = changes[job.id], _age(job) >= max(map(_age, peers), default=0.0)
        if job.id in start.taken:
            return False
        if Change.SEED in changed and any(one.saved and not _changes(own, one) for one in jobs):
            return False  # its seed is that of another trial
        if changed & ~Change.WEIGHTS and not (is_last or case(job).is_given):
            if job.note.left or Change.SETTINGS in changed:  # the command has gone on to other jobs
                return False
        if Change.SETTINGS in changed and job.note.number != here.number:
            return False
        if not job.saved:
            return rule(case(job)) in (Action.CONTINUE, Action.TEST)
        return {rule(case(job)), rule(case(job, [job]))} != {Action.BEGIN}  # with or without a twin

    def distance(job: StoredJob) -> list[bool]:
        return [kind in changes[job.id] for kind in (Change.SETTINGS, *Change)]

    if not (possible := list(filter(may_be_own, candidates))):
        return Choice(Action.BEGIN)
    alike = [job for job in possible if distance(job) == min(map(distance, possible))]
    in_turn = [job for job in alike if job.note.number == here.number]
    in_turn = [job for job in in_turn if case(job).is_given] or in_turn or alike
    job, unfinished = in_turn[0], [one for one in alike if one.saved and state_of(one) is not State.FINISHED]
    # The order alone says nothing, because a script may pass over the Trainers that have finished.
    is_early = job.note.number > here.number and (changes[job.id] or len(of_command) <= job.note.number)
    if len(in_turn) > 1 or (is_early and not case(job).is_given and state_of(job) is State.INTERRUPTED):
        why = "another Trainer of this command looks the same"
        return cannot_tell(why, unfinished) if unfinished else Choice(Action.BEGIN)
    twins = [one for one in alike if one is not job and one.saved]
    action = rule(case(job, twins)) if job.saved else Action.BEGIN
    names = list(differences(own, job, job in restarted))
    if action is Action.REFUSE:
        why = f"it differs in {some(names)}" if names else "no step of it can be repeated"
        return cannot_tell("that is still running" if job.is_alive else why, [job, *twins])
    if action is Action.BEGIN and job.saved:
        why = f"it trains the finished job of {newest([job])} again, since no step of it can be repeated"
        return Choice(action, message=f"{why}: to keep such a job, give its Trainer a job=", replaced=job)
    warning = f"this start continues {newest([job])}, although it differs in {some(names)}" if names else ""
    if not names and action is Action.CONTINUE and state_of(job) is not State.INTERRUPTED:
        warning = f"this start takes the ended job of {newest([job])}; if that is another, {NAME_TRIALS}"
    return Choice(action, newest([job]), [job], warning if job.saved else "", twins)


def _is_given(start: Start, job: StoredJob) -> bool:
    return any(one.id == job.id for one in start.given)


def _of_base(start: Start, job: StoredJob) -> Change:
    """FTHSDP_BEGIN_WITH is a part of the command, unless it names what that command has written."""
    writer = start.given[0].note if start.given else None
    is_own = writer.process == job.note.process and writer.shares(job.note, ARGUMENTS) if writer else False
    is_same = is_own or job.note.parent == newest(start.given) or (job.note.replaces and not writer)
    return Change.NONE if is_same else Change.COMMAND


def _is_beside(one: StoredJob, other: StoredJob) -> bool:
    """Whether one process or attempt has run both."""
    return one.note.process == other.note.process or bool(
        one.note.attempts.items() & other.note.attempts.items()
    )


def _is_rival(other: StoredJob, job: StoredJob, by_command: bool) -> bool:
    """Whether ``other`` shows that a start with another command, or else seed, may be a further trial."""
    if by_command:
        return _is_beside(other, job) or _age(other) > _age(job) or state_of(other) is not State.FINISHED
    names = differences(other.note.description, job)
    return _is_beside(other, job) and SEED in names and ARGUMENTS not in names


def _named(start: Start, jobs: Sequence[StoredJob], retrained: StoredJob | None) -> Choice:
    """Decide what a named checkpoint means to one Trainer. All Trainers of a process see FTHSDP_BEGIN_WITH.
    If their own command has written it, each goes on with its own job. Otherwise it is their base model."""
    here, own, given = start.note, start.note.description, start.given[0]
    branch = Choice(Action.BRANCH, newest([given]))
    writer = next((job for job in jobs if job.id == given.id), given)._replace(
        saved=given.saved, is_alive=False
    )
    if start.is_base or not (writer.note.process and writer.note.shares(here, ARGUMENTS)):
        for job in (job for job in jobs if job.note.parent == branch.checkpoint):
            is_beside = job.id in start.taken or job.note.attempts.keys() & here.attempts
            changes = _changes(own, job)
            if is_beside and Change.SEED in changes and Change.SETTINGS not in changes:
                why = "FTHSDP_BEGIN_WITH would give two seeds the same weights"
                return _refusal(why, [start.given], "set it only for the command that has written it")
        warning = f"this Trainer too begins with {branch.checkpoint} (FTHSDP_BEGIN_WITH)"
        return branch._replace(message=warning if here.number else "")
    gone = {writer.id, *(job.note.replaces for job in jobs)}
    others = [job for job in jobs if job.note.process == writer.note.process and job.id not in gone]
    family = [writer, *(job for job in others if job.note.replaces != writer.id)]
    heirs = [job for job in jobs if job.note.replaces == writer.id and job != retrained]
    has_got_name = not any(job.note.shares(here, NAME) for job in family)
    if any(job.id in start.taken or restarts(here.attempts, job.note.attempts) for job in heirs):
        del family[0]  # another Trainer of this command has gone on from it
    elif not here.number and (has_got_name or (len(family) == 1 and not writer.note.number)):
        is_same = state_of(writer) is State.INTERRUPTED or _changes(own, writer) in Change.SOURCE
        return branch._replace(replaced=writer if is_same else None)
    # The user has named the family, so its edits and variables do not count.
    own = replace(own, files=None, hints={name: own.hints[name] for name in own.hints.keys() & {SEED}})
    found = _among(start._replace(note=replace(here, description=own)), family, family, family, is_named=True)
    if found.own and found.own[0].id == writer.id:
        return branch._replace(replaced=writer)
    if found.action is not Action.BEGIN or found.own:
        return found
    why = "FTHSDP_BEGIN_WITH names a checkpoint of another Trainer of this command"
    if not here.number and writer in family:
        return _refusal(why, [start.given], "unset it to begin at step 0, or name a copy to branch from it")
    return Choice(Action.BEGIN, message=f"{why}, so this one begins at step 0")


def cannot_tell(why: str, candidates: Sequence[StoredJob]) -> Choice:
    """Return the refusal of a start without a launcher, which may be of any of ``candidates``."""
    first, *others = (shlex.quote(newest([job])) for job in candidates)
    more = f" (or {', '.join(others)})" if others else ""
    message = (
        f"this start may or may not be the job of {first}, since {why}: to continue that, set "
        f"FTHSDP_BEGIN_WITH={first}{more}; to begin at step 0, give this Trainer another job=, or set "
        "FTHSDP_CHECKPOINTS to a new folder"
    )
    return Choice(Action.REFUSE, message=message, twins=candidates)


def _resumed(start: Start, export: Export, jobs: Sequence[StoredJob]) -> Choice | None:
    """Find the state that belongs to a framework's checkpoint. BEGIN means that only the framework has it."""
    here = [job for job in jobs if job.note.folder == start.note.folder and not job.is_alive]
    if not export.step:
        last = max(here, key=_age, default=None)
        return _continued([last]) if last and last.saved and not last.note.exported else None
    for job in (job for job in jobs if job.id == export.job_id and job.saved):
        # The job's newest checkpoint may be later than its last export, as after SIGTERM.
        if export.is_here and job in here and export.step >= job.note.exported:
            return _continued([job])
        if of_step := [saved for saved in job.saved if saved.step == export.step]:
            return Choice(Action.BRANCH, max(of_step).path)
    return None if start.given else Choice(Action.BEGIN)


def _launched(start: Start, jobs: Sequence[StoredJob]) -> Choice:
    """Find the job of a launcher that has no store yet. A job gets a new id each time it loses its folder."""
    here = start.note
    launched_here = _launched_as(here, jobs)

    def is_own(job: StoredJob) -> bool:
        if start.owns_place and job.note.folder == here.folder:  # any host that sees it sees this folder
            return True
        return job.id == start.job_id or job in launched_here

    # These ran without our launcher, or inside their own folder.
    homeless = _families(job for job in jobs if not job.note.host and not is_own(job))
    launched = [job for job in jobs if job.note.host]
    homes = list({tuple(one.id for one in _launched_as(job.note, jobs)): job for job in launched}.values())

    def with_linked(own: list[StoredJob]) -> list[StoredJob]:
        return own + [job for family in homeless if _are_linked(family, own) for job in family]

    if own := list(filter(is_own, jobs)):
        return _continued(with_linked(own))
    # A pod that is made anew has the same paths and the same command, on another host.
    at_path = [home.note for home in homes if home.note.folder == here.folder]
    alike = [note for note in at_path if note.command == here.command and note.has_variables_of(here)]
    alike = alike or [note for note in at_path if here.stage in note.stages or note in start.awaited]
    candidates = [with_linked(_launched_as(note, jobs)) for note in alike]
    remedy = "to continue, name one with --begin-with; to begin at step 0, give other --checkpoints"
    if not candidates and start.requeued:
        earlier = [_launched_as(note, jobs) for note in at_path]
        slurm_job = start.requeued[0].attempts.keys()
        made = [family for family in earlier if any(job.attempts.keys() & slurm_job for job in family)]
        candidates = [with_linked(one) for one in made if any(job in start.requeued for job in one)]
        case = Case(State.INTERRUPTED, Change.COMMAND, "named", is_restart=True, is_only=len(made) == 1)
        if candidates and rule(case) is Action.REFUSE:
            return _refusal("this requeue has other arguments than its unfinished job", candidates, remedy)
    candidates = candidates or [one for one in homeless if newest(one) and not _are_linked(one, launched)]
    if len(candidates) > 1 and any(map(newest, candidates)):
        return _refusal(f"this launch may continue several jobs in {here.place}", candidates, remedy)
    if candidates or not homes:
        return _continued(candidates[0] if candidates else [])
    home = max(homes, key=lambda job: job.note.has_home_of(here)).note
    if len(homes) == 1:
        is_orphan = homes[0].folder_is_gone and home.host == here.host and home.has_variables_of(here)
        if home.place != here.place or (is_orphan and home.command == here.command):  # copied here, or lost
            return _continued(jobs)
        if is_orphan and newest(jobs):
            return _refusal(f"the job of {home.folder}, which is gone, had another command", [jobs], remedy)
    last = newest(_launched_as(home, jobs))
    way = (
        last and f"; to continue that one instead, empty the folder and add --begin-with {shlex.quote(last)}"
    )
    shared = f"{here.place} is also used by the job in {home.folder} on {home.host}"
    return Choice(Action.BEGIN, message=f"{shared}, and this is another job{way}")


def _launched_as(note: JobNote, jobs: Sequence[StoredJob]) -> list[StoredJob]:
    """Return the ids with the home and the command of ``note``, and those that have continued them there."""
    at_home = [job for job in jobs if job.note.has_home_of(note)]
    links = {link for job in at_home if job.note.command == note.command for link in job.links if link}
    return [job for job in at_home if job.note.command == note.command or job.links & links]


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


def newest(jobs: Iterable[StoredJob]) -> str:
    every = [saved for job in jobs for saved in job.saved]
    return max(every).path if every else ""


def _continued(own: Sequence[StoredJob]) -> Choice:
    return Choice(Action.CONTINUE if newest(own) else Action.BEGIN, newest(own), own)


def _refusal(why: str, candidates: Iterable[Sequence[StoredJob]], remedy: str) -> Choice:
    names = ", ".join(newest(family) or "a job without a checkpoint" for family in candidates)
    return Choice(Action.REFUSE, message=f"{why} ({names}): {remedy}")
