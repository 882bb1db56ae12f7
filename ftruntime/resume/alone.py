"""Finds the stored job of a start without a launcher, and asks ``table.py`` about it. It does no I/O.

A process or a batch script may make several jobs, its *trials*. So a start first finds the trials that it
goes on from, and then the one among them that is its own.
"""

import shlex
from collections.abc import Collection
from typing import Final, NamedTuple

from msgspec.structs import replace

from ftruntime.checkpoints.job_note import ARGUMENTS, NAME, RANKS, SEED, TASK, HookEffect, JobNote, StoredJob
from ftruntime.protocol.description import some

from .choice import Choice, Jobs, continued, newest, refusal
from .experiment import SLURM_JOB, differences, restarts
from .table import Action, Case, Change, State, changes_in, rule

NAME_TRIALS: Final = "give each Trainer of a sweep its own job="
ENDED: Final = (State.FINISHED, State.STOPPED)


class Export(NamedTuple):
    """A framework's own checkpoint, from which a script asks to resume. ``job_id`` has written it, if any.
    Step 0 says that there is none yet. ``is_here`` says whether it lies in this start's output folder."""

    step: int
    job_id: str = ""
    is_here: bool = True


class Start(NamedTuple):
    """The facts of a start.

    given:     the job of FTHSDP_BEGIN_WITH, with only that checkpoint
    taken:     the jobs of this process's earlier Trainers
    is_base:   whether ``given`` is known to be a base model, and not one of this command's jobs
    can_test:  whether it can repeat a step
    is_chain:  whether its Slurm job was submitted with a dependency
    """

    note: JobNote
    given: StoredJob | None
    export: Export | None
    taken: Collection[str]
    is_base: bool
    can_test: bool
    is_chain: bool = False

    def has_base_of(self, job: StoredJob) -> bool:
        """Whether ``job`` began with this start's FTHSDP_BEGIN_WITH, or only went on by hand with one."""
        return (
            job.note.parent == newest([self.given])
            if self.given
            else not job.note.parent or bool(job.note.replaces)
        )

    def changes(self, job: StoredJob, is_restart: bool = False) -> Change:
        return changes_in(_differences(self.note, job, is_restart))

    def has_command_of(self, job: StoredJob) -> bool:
        """Whether ``job`` was started with these arguments, variables and source files."""
        return not self.changes(job) & (Change.COMMAND | Change.SOURCE)


def choose(start: Start, jobs: Jobs) -> Choice:
    """Return what ``start`` does, where ``jobs`` are stored."""
    found = _found(start, jobs)
    if found.action in (Action.CONTINUE, Action.TEST):
        return found
    if start.export is not None and (resumed := _resumed(start, start.export, jobs)) is not None:
        return resumed._replace(own=resumed.own or (found.own if found.action is Action.BEGIN else ()))
    # A restart has the FTHSDP_BEGIN_WITH of its first start, which does not say which job it is.
    is_in_doubt = found.action is Action.REFUSE
    if start.given is None or (is_in_doubt and start.given.id not in [job.id for job in found.twins]):
        return found
    named = _named(start, start.given, jobs, found.replaced)
    return named._replace(own=named.own or found.own, replaced=named.replaced or found.replaced)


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


def _differences(here: JobNote, job: StoredJob, is_restart: bool = False) -> dict[str, Change]:
    may_resize = is_restart and state_of(job) is not State.FINISHED
    return differences(here.description, job.note.description, may_resize)


def _found(start: Start, jobs: Jobs) -> Choice:
    """Ask each group of trials that the start may go on from. Those that have its experiment come first."""
    here = start.note
    own = {job.id for job in jobs if restarts(here.attempts, job.note.attempts)}
    # A job from which the user has gone on elsewhere may have been alive, or have waited for its requeue.
    heirs = (job for job in jobs if job.note.replaces not in own or job.note.attempts.keys() & here.attempts)
    replaced = {job.note.replaces for job in heirs}
    jobs = [job for job in jobs if job.note.process and job.id not in replaced]
    restarted = [job for job in jobs if job.id in own]
    # An earlier job of a chain was joined only for one command and source, and other trials began anew.
    joined = list(filter(start.has_command_of, restarted)) or restarted
    earlier = [job for job in _trials_with(joined, here, jobs) if _is_elsewhere(job, here)]
    earlier = [job for job in earlier if state_of(job) in ENDED and job.note.replaces not in own]
    groups: list[Jobs] = [[*restarted, *earlier]]
    groups += [_trials_with([job], here, jobs) for job in _unfinished(start, jobs)]
    groups.sort(key=lambda group: all(start.changes(job, job.id in own) & ~Change.WEIGHTS for job in group))
    found = Choice(Action.BEGIN)
    for group in groups:
        passed = [job for job in group if job.id in own or state_of(job) in ENDED]
        choice = _Trials(start, group, jobs, passed).choose()
        if choice.action is not Action.BEGIN or choice.replaced:
            return choice
        found = found if found.own else choice
    return found


def _unfinished(start: Start, jobs: Jobs) -> Jobs:
    """Return the jobs of this command that wait for any next start, the likeliest first. One that its script
    has stopped waits only for the next job of a Slurm chain. Elsewhere the user runs the command again."""
    here = start.note

    def is_other_task(job: StoredJob) -> bool:
        return here.array_task not in ("", job.note.array_task)

    def waits(job: StoredJob) -> bool:
        is_reseeded = SEED in _differences(here, job)
        if state_of(job) is State.INTERRUPTED:  # a seed may be drawn at each start, but an array sweeps it
            return not (is_reseeded and is_other_task(job))
        return _has_stopped_elsewhere(job, here) and (start.is_chain or not is_reseeded)

    # A later Trainer that has died in its loop, unsaved, still leads to the finished ones before it.
    found = [job for job in jobs if (job.saved or job.note.goes_on) and job.id not in start.taken]
    found = [job for job in found if ARGUMENTS in job.note.description.command and start.has_base_of(job)]
    found = [job for job in found if waits(job) and start.has_command_of(job)]
    return sorted(
        found, key=lambda job: (not job.saved, bool(start.changes(job)), is_other_task(job), -_age(job))
    )


def _trials_with(found: Jobs, here: JobNote, jobs: Jobs) -> Jobs:
    """Return the jobs of this command that were made with those ``found``: by one process, or by earlier
    jobs of one chain. A note keeps their attempts, since a start that only passes a trial writes none."""

    def makers(job: StoredJob) -> set[str]:
        return {job.note.process, *(job.note.attempts.keys() - here.attempts.keys())}

    known: set[str] = set()
    while more := {maker for job in found for maker in makers(job)} - known:
        known |= more
        found = [job for job in jobs if makers(job) & known and job.note.shares(here, ARGUMENTS)]
    return found


def _is_elsewhere(job: StoredJob, here: JobNote) -> bool:
    return job.note.attempts.keys().isdisjoint(here.attempts)


def _has_stopped_elsewhere(job: StoredJob, here: JobNote) -> bool:
    """Whether ``job`` has stopped in another Slurm job than this one."""
    has_slurm = all(any(key.startswith(SLURM_JOB) for key in one.attempts) for one in (here, job.note))
    return has_slurm and state_of(job) is State.STOPPED and _is_elsewhere(job, here)


def _age(job: StoredJob) -> float:
    return job.note.started_unix_s


class _Trials:
    """Chooses among the ``trials`` for a start that is a restart of those ``passed``. With ``is_named``, the
    user has named one of them."""

    def __init__(self, start: Start, trials: Jobs, jobs: Jobs, passed: Jobs, is_named: bool = False) -> None:
        here, processes = start.note, {job.note.process for job in trials}
        self._start, self._jobs, self._passed, self._is_named = start, jobs, passed, is_named
        peers = [job for job in jobs if job.note.process in processes or not _is_elsewhere(job, here)]
        self._peers = peers = [job for job in peers if job.note.shares(here, TASK)]
        self._trials = [job for job in trials if job in peers and job.note.shares(here, NAME)]
        self._found = {job.id: _differences(here, job, job in passed) for job in peers}
        if not (is_named or SEED in here.description.hints or start.is_chain):
            # Nothing tells the next job of a chain from a further run of a script that stops early.
            for job in (job for job in peers if _has_stopped_elsewhere(job, here)):
                self._found[job.id]["the seed, of which the script sets none"] = Change.WEIGHTS
        self._changes = {job.id: changes_in(self._found[job.id]) | _of_base(start, job) for job in peers}

    def choose(self) -> Choice:
        if not (possible := list(filter(self._may_be_own, self._trials))):
            return Choice(Action.BEGIN)
        number, least = self._start.note.number, min(map(self._distance, possible))
        alike = [job for job in possible if self._distance(job) == least]
        in_turn = [job for job in alike if job.note.number == number]
        job, *others = list(filter(self._is_given, in_turn)) or in_turn or alike
        # The order alone says nothing, because a script may pass over the Trainers that have finished.
        of_command = sum(Change.COMMAND not in changes for changes in self._changes.values())
        is_early = job.note.number > number and (self._changes[job.id] or of_command <= job.note.number)
        if others or (is_early and not self._is_given(job) and state_of(job) is State.INTERRUPTED):
            unfinished = [one for one in alike if one.saved and state_of(one) is not State.FINISHED]
            why = "another Trainer of this command looks the same"
            return cannot_tell(why, unfinished) if unfinished else Choice(Action.BEGIN)
        twins = [one for one in alike if one is not job and one.saved]
        return self._answer(job, twins) if job.saved else Choice(Action.BEGIN, own=[job], twins=twins)

    def _answer(self, job: StoredJob, twins: Jobs) -> Choice:
        action, path = rule(self._case(job, bool(twins))), newest([job])
        names = list(self._found[job.id])
        if action is Action.REFUSE:
            why = f"it differs in {some(names)}" if names else "no step of it can be repeated"
            return cannot_tell("that is still running" if job.is_alive else why, [job, *twins])
        if action is Action.BEGIN:
            why = f"it trains the finished job of {path} again, since no step of it can be repeated"
            return Choice(action, message=f"{why}: to keep such a job, give its Trainer a job=", replaced=job)
        warning = f"this start continues {path}, although it differs in {some(names)}" if names else ""
        if not names and action is Action.CONTINUE and state_of(job) is not State.INTERRUPTED:
            warning = f"this start takes the ended job of {path}; if that is another, {NAME_TRIALS}"
        return Choice(action, path, [job], warning, twins)

    def _may_be_own(self, job: StoredJob) -> bool:
        start, changes = self._start, self._changes[job.id]
        if job.id in start.taken or (Change.SETTINGS in changes and job.note.number != start.note.number):
            return False
        if Change.SEED in changes and any(one.saved and not start.changes(one) for one in self._jobs):
            return False  # its seed is that of another trial
        is_last = _age(job) >= max(map(_age, self._peers))
        is_left = Change.SETTINGS in changes or (job.note.left and changes & ~Change.WEIGHTS)
        if is_left and not (is_last or self._is_given(job)):
            return False  # the command has gone on to other jobs
        if not job.saved:
            return rule(self._case(job, False)) in (Action.CONTINUE, Action.TEST)
        return any(rule(self._case(job, has_twin)) is not Action.BEGIN for has_twin in (False, True))

    def _distance(self, job: StoredJob) -> list[bool]:
        return [kind in self._changes[job.id] for kind in (Change.SETTINGS, *Change)]

    def _is_given(self, job: StoredJob) -> bool:
        start, changes = self._start, self._changes[job.id]
        if start.given is None or start.given.id != job.id or start.is_base or Change.COMMAND in changes:
            return False
        return Change.SETTINGS not in changes or job.note.number == start.note.number

    def _case(self, job: StoredJob, has_twin: bool) -> Case:
        here, state, step, changes = self._start.note, state_of(job), job.note.step, self._changes[job.id]
        has_step = bool(step and self._start.can_test and RANKS not in _differences(here, job))
        if step and step.hooks is not HookEffect.NONE and (has_twin or state is State.FINISHED):
            has_step = False
        # Releases up to 0.11 have recorded no step where a loop variable told their trials apart.
        is_in_turn = job.is_old and job.note.loop == "followed" and job.note.number == here.number
        is_trusted = not has_step and (is_in_turn or (self._is_named and not has_twin))
        is_reseeded = _has_stopped_elsewhere(job, here) and SEED in self._found[job.id]  # as in a sweep
        others = (one for one in self._peers if one.id != job.id)
        return Case(
            state,
            changes,
            is_given=self._is_given(job),
            is_restart=job in self._passed,
            is_only=not any(_is_rival(one, job, Change.COMMAND in changes) for one in others),
            has_name=is_trusted
            or (here.description.command[NAME] != "job" and not (has_twin or is_reseeded)),
            has_step=has_step,
            has_twin=has_twin,
        )


def _of_base(start: Start, job: StoredJob) -> Change:
    """FTHSDP_BEGIN_WITH is a part of the command, unless it names what that command has written."""
    writer = start.given.note if start.given else None
    is_own = writer and writer.process == job.note.process and writer.shares(job.note, ARGUMENTS)
    return Change.NONE if is_own or start.has_base_of(job) else Change.COMMAND


def _is_rival(other: StoredJob, job: StoredJob, by_command: bool) -> bool:
    """Whether ``other`` shows that a start with another command, or else seed, may be a further trial."""
    note = other.note
    is_beside = note.process == job.note.process or bool(note.attempts.items() & job.note.attempts.items())
    if by_command:
        return is_beside or _age(other) > _age(job) or state_of(other) is not State.FINISHED
    return is_beside and SEED in (names := _differences(note, job)) and ARGUMENTS not in names


def _named(start: Start, given: StoredJob, jobs: Jobs, retrained: StoredJob | None) -> Choice:
    """Decide what a named checkpoint means to one Trainer. All Trainers of a process see FTHSDP_BEGIN_WITH.
    If their own command has written it, each goes on with its own job. Otherwise it is their base model."""
    here, own = start.note, start.note.description
    branch = Choice(Action.BRANCH, newest([given]))
    stored = next((job for job in jobs if job.id == given.id), given)
    writer = stored._replace(saved=given.saved, is_alive=False)
    if start.is_base or not (writer.note.process and writer.note.shares(here, ARGUMENTS)):
        for job in (job for job in jobs if job.note.parent == branch.checkpoint):
            is_beside = job.id in start.taken or not _is_elsewhere(job, here)
            changes = start.changes(job)
            if is_beside and Change.SEED in changes and Change.SETTINGS not in changes:
                why = "FTHSDP_BEGIN_WITH would give two seeds the same weights"
                return refusal(why, [[given]], "set it only for the command that has written it")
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
        is_same = state_of(writer) is State.INTERRUPTED or start.changes(writer) in Change.SOURCE
        return branch._replace(replaced=writer if is_same else None)
    # The user has named the family, so its edits and variables do not count.
    own = replace(own, files=None, hints={name: own.hints[name] for name in own.hints.keys() & {SEED}})
    start = start._replace(note=replace(here, description=own))
    found = _Trials(start, family, family, family, is_named=True).choose()
    if found.own and found.own[0].id == writer.id:
        return branch._replace(replaced=writer)
    if found.action is not Action.BEGIN or found.own:
        return found
    why = "FTHSDP_BEGIN_WITH names a checkpoint of another Trainer of this command"
    if not here.number and writer in family:
        return refusal(why, [[given]], "unset it to begin at step 0, or name a copy to branch from it")
    return Choice(Action.BEGIN, message=f"{why}, so this one begins at step 0")


def cannot_tell(why: str, candidates: Jobs, way: str = "set") -> Choice:
    """Return the refusal of a start without a launcher, which may be of any of ``candidates``."""
    first, *others = (shlex.quote(newest([job])) for job in candidates)
    more = f" (or {', '.join(others)})" if others else ""
    message = (
        f"this start may or may not be the job of {first}, since {why}: to continue that, {way} "
        f"FTHSDP_BEGIN_WITH={first}{more}; to begin at step 0, give this Trainer another job=, or set "
        "FTHSDP_CHECKPOINTS to a new folder"
    )
    return Choice(Action.REFUSE, message=message, twins=candidates)


def _resumed(start: Start, export: Export, jobs: Jobs) -> Choice | None:
    """Find the state that belongs to a framework's checkpoint. BEGIN means that only the framework has it."""
    here = [job for job in jobs if job.note.folder == start.note.folder and not job.is_alive]
    if not export.step:
        last = max(here, key=_age, default=None)
        return continued([last]) if last and last.saved and not last.note.exported else None
    for job in (job for job in jobs if job.id == export.job_id and job.saved):
        # The job's newest checkpoint may be later than its last export, as after SIGTERM.
        if export.is_here and job in here and export.step >= job.note.exported:
            return continued([job])
        if of_step := [saved for saved in job.saved if saved.step == export.step]:
            return Choice(Action.BRANCH, max(of_step).path)
    return None if start.given else Choice(Action.BEGIN)
