"""Finds the stored job of a start without a launcher, and asks ``table.py`` about it. It does no I/O.

A process or a batch script may make several jobs, its *trials*. A start looks for its own job among:

1. the trials of its Slurm job or torchrun agent, and those beside an unfinished job of its command;
2. the jobs that have written the framework's checkpoint from which it resumes;
3. the trials of the process whose checkpoint FTHSDP_BEGIN_WITH names.
"""

import shlex
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from ftruntime.checkpoints.job_note import ARGUMENTS, NAME, RANKS, SEED, TASK, HookEffect, JobNote, StoredJob
from ftruntime.protocol.description import some

from .choice import Choice, Jobs, continued, newest, refused
from .experiment import differences, restarts, slurm_jobs
from .table import Action, Case, Change, State, changes_in, refusal, rule

NAME_TRIALS: Final = "give each Trainer of a sweep its own job="
ENDED: Final = (State.FINISHED, State.STOPPED)
BEGIN: Final = Choice(Action.BEGIN)


class Export(NamedTuple):
    """A framework's own checkpoint, from which a script asks to resume. ``job_id`` has written it, if any.
    Step 0 says that there is none yet. ``is_here`` says whether it lies in this start's output folder."""

    step: int
    job_id: str = ""
    is_here: bool = True


class Start(NamedTuple):
    """The facts of a start, and how it is related to a stored job.

    given:     the job of FTHSDP_BEGIN_WITH, with only that checkpoint
    taken:     the jobs of this process's earlier Trainers
    is_base:   whether ``given`` is known to be a base model, and not one of this command's jobs
    is_chain:  whether its Slurm job was submitted with a dependency
    can_test:  whether it can repeat a step
    is_named:  whether it looks only at trials that the user has named
    """

    note: JobNote
    given: StoredJob | None
    export: Export | None
    taken: Collection[str]
    is_base: bool
    is_chain: bool
    can_test: bool = True
    is_named: bool = False

    def is_beside(self, job: StoredJob) -> bool:
        """Whether ``job`` has run in this Slurm job or torchrun agent."""
        return not self.note.attempts.keys().isdisjoint(job.note.attempts)

    def restarts(self, job: StoredJob) -> bool:
        return restarts(self.note.attempts, job.note.attempts)

    def passes(self, job: StoredJob) -> bool:
        """Whether this counts as a restart. An ended trial is asked only beside an unfinished one."""
        return self.is_named or self.restarts(job) or state_of(job) in ENDED

    def names(self, job: StoredJob) -> bool:
        is_given = self.given is not None and self.given.id == job.id and not self.is_base
        return is_given and Change.COMMAND not in self.changes(job)

    def follows(self, job: StoredJob) -> bool:
        """Whether ``job`` has stopped in another Slurm job, so that this one may be the next of a chain."""
        has_slurm = bool(slurm_jobs(self.note.attempts) and slurm_jobs(job.note.attempts))
        return has_slurm and state_of(job) is State.STOPPED and not self.is_beside(job)

    def is_other_task(self, job: StoredJob) -> bool:
        return self.note.array_task not in ("", job.note.array_task)

    def has_base_of(self, job: StoredJob) -> bool:
        """Whether ``job`` began with this start's FTHSDP_BEGIN_WITH, or only went on by hand with one."""
        parent = job.note.parent
        return parent == newest([self.given]) if self.given else not parent or bool(job.note.replaces)

    def differences(self, job: StoredJob) -> dict[str, Change]:
        """Return the kind of everything by which this start is another experiment than ``job``."""
        here, state, writer = self.note, state_of(job), self.given and self.given.note
        may_resize = state is not State.FINISHED and self.passes(job)
        found = differences(here.description, job.note.description, may_resize)
        if self.is_named:  # only what tells the trials of one process apart
            return {name: kind for name, kind in found.items() if not kind & Change.PROGRAM}
        if SEED in found and self.is_other_task(job):  # an array may sweep seeds of any size
            found[SEED] = Change.SEED
        if not (writer and writer.process == job.note.process):
            if not self.has_base_of(job):
                found["FTHSDP_BEGIN_WITH"] = Change.COMMAND
            # Nothing tells the next job of a chain from a further run of a script that stops early.
            if self.follows(job) and not (self.is_chain or SEED in here.description.hints):
                found["the seed, of which the script sets none"] = Change.WEIGHTS
        return found

    def changes(self, job: StoredJob) -> Change:
        return changes_in(self.differences(job))


def choose(start: Start, jobs: Jobs) -> Choice:
    """Return what ``start`` does, where ``jobs`` are stored."""
    found = _among_earlier(start, jobs)
    if found.action in (Action.CONTINUE, Action.TEST):
        return found
    asked = _of_export(start, start.export, jobs) if start.export else None
    # A restart has the FTHSDP_BEGIN_WITH of its first start, so that settles only a doubt about its job.
    if not asked and (given := start.given):
        if found.action is Action.BEGIN or given.id in [job.id for job in found.twins]:
            asked = _of_given(start, given, jobs, found.replaced)
    if asked is None or asked.own:
        return asked or found
    return asked._replace(own=found.own, replaced=asked.replaced or found.replaced)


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


def cannot_tell(why: str, checkpoints: Sequence[str], way: str = "set") -> str:
    """Return the refusal of a start that may belong to any of ``checkpoints``."""
    first, *others = map(shlex.quote, checkpoints)
    return refusal(
        f"this start may or may not be the job of {first}, since {why}",
        f"{way} FTHSDP_BEGIN_WITH={first}" + (f" (or {', '.join(others)})" if others else ""),
        "give this Trainer another job=, or set FTHSDP_CHECKPOINTS to a new folder",
    )


def _among_earlier(start: Start, jobs: Jobs) -> Choice:
    """Ask each group of trials that the start may go on from. Those that have its experiment come first."""
    own = {job.id for job in jobs if start.restarts(job)}
    # A job from which the user has gone on elsewhere may have been alive, or have waited for its requeue.
    replaced = {job.note.replaces for job in jobs if job.note.replaces not in own or start.is_beside(job)}
    jobs = [job for job in jobs if job.note.process and job.id not in replaced]
    restarted = [job for job in jobs if job.id in own]
    of_command = [job for job in jobs if not start.changes(job) & Change.PROGRAM]
    # An earlier job of a chain was joined only for one command and source, and other trials began anew.
    joined = _trials_with([job for job in of_command if job.id in own] or restarted, start.note, jobs)
    earlier = (job for job in joined if not start.is_beside(job) and job.note.replaces not in own)
    groups: list[Jobs] = [[*restarted, *(job for job in earlier if state_of(job) in ENDED)]]
    groups += [_trials_with([job], start.note, jobs) for job in _waiting(start, of_command)]
    groups.sort(key=lambda group: all(start.changes(job) & ~Change.WEIGHTS for job in group))
    found = BEGIN
    for group in groups:
        choice = _among(start, group, jobs)
        if choice.action is not Action.BEGIN or choice.replaced:
            return choice
        found = found if found.own else choice
    return found


def _waiting(start: Start, of_command: Jobs) -> Jobs:
    """Return the jobs that wait for a next start, the likeliest first. One that its script has stopped waits
    only for the next job of a Slurm chain. Elsewhere the user runs the command again."""
    jobs = [job for job in of_command if ARGUMENTS in job.note.description.command and start.has_base_of(job)]
    last = max(jobs, key=lambda job: (start.restarts(job), _age(job)), default=None)

    def waits(job: StoredJob) -> bool:
        # A later Trainer that has died in its loop, unsaved, still leads to the finished ones before it.
        is_unfinished = state_of(job) is State.INTERRUPTED or start.follows(job)
        if job.id in start.taken or not (is_unfinished and (job.saved or job.note.goes_on)):
            return False
        may_be_further_run = start.is_other_task(job) or (start.follows(job) and not start.is_chain)
        if may_be_further_run and SEED in start.differences(job):  # or a chain draws a seed at each start
            return job is last and _seed_offsets(job.note).isdisjoint(_seed_offsets(start.note))
        return True

    return sorted(
        filter(waits, jobs),
        key=lambda job: (not job.saved, bool(start.changes(job)), start.is_other_task(job), -_age(job)),
    )


def _seed_offsets(note: JobNote) -> set[int]:
    """Two runs share one of these if their seeds count the Slurm jobs or an array's tasks."""
    numbers = filter(str.isdecimal, (*slurm_jobs(note.attempts), note.array_task))
    return {int(note.description.hints[SEED]) - int(number) for number in numbers}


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


def _among(start: Start, trials: Jobs, jobs: Jobs) -> Choice:
    """Choose the one of ``trials`` that differs least from the start, and of several the one in its turn."""
    here, processes = start.note, {job.note.process for job in trials}
    peers = [job for job in jobs if job.note.process in processes or start.is_beside(job)]
    peers = [job for job in peers if job.note.shares(here, TASK)]
    possible = [job for job in trials if _may_be_own(start, job, peers, jobs)]
    if not possible:
        return BEGIN
    least = min(start.changes(job).value for job in possible)
    alike = [job for job in possible if start.changes(job).value == least]
    in_turn = [job for job in alike if job.note.number == here.number]
    job, *others = [job for job in in_turn if start.names(job)] or in_turn or alike
    # The order alone says nothing, because a script may pass over the Trainers that have finished.
    of_command = sum(Change.COMMAND not in start.changes(peer) for peer in peers)
    is_early = job.note.number > here.number and (least or of_command <= job.note.number)
    if others or (is_early and not start.names(job) and state_of(job) is State.INTERRUPTED):
        unfinished = [one for one in alike if one.saved and state_of(one) is not State.FINISHED]
        return (
            _in_doubt("another Trainer of this command looks the same", unfinished) if unfinished else BEGIN
        )
    twins = [one for one in alike if one is not job and one.saved]
    if not job.saved:
        return Choice(Action.BEGIN, own=[job], twins=twins)
    return _answer(rule(_case(start, job, peers, bool(twins))), job, twins, list(start.differences(job)))


def _may_be_own(start: Start, job: StoredJob, peers: Jobs, jobs: Jobs) -> bool:
    here, changes = start.note, start.changes(job)
    if job.id in start.taken or not job.note.shares(here, NAME, TASK):
        return False
    if Change.SETTINGS in changes and job.note.number != here.number:
        return False
    if Change.SEED in changes and any(one.saved and not start.changes(one) for one in jobs):
        return False  # its seed is that of another trial
    is_left = Change.SETTINGS in changes or (job.note.left and changes & ~Change.WEIGHTS)
    if is_left and _age(job) < max(map(_age, peers)) and not start.names(job):
        return False  # the command has gone on to other jobs
    if not job.saved:
        return rule(_case(start, job, peers, False)) in (Action.CONTINUE, Action.TEST)
    return any(rule(_case(start, job, peers, has_twin)) is not Action.BEGIN for has_twin in (False, True))


def _case(start: Start, job: StoredJob, peers: Jobs, has_twin: bool) -> Case:
    here, then, state, changes = start.note, job.note, state_of(job), start.changes(job)
    has_step = bool(then.step) and start.can_test
    has_step &= RANKS not in differences(here.description, then.description, may_resize=False)
    if then.step and then.step.hooks is not HookEffect.NONE and (has_twin or state is State.FINISHED):
        has_step = False
    # Releases up to 0.11 have recorded no step where a loop variable told their trials apart.
    is_in_turn = job.is_old and then.loop == "followed" and then.number == here.number
    is_trusted = not has_step and (is_in_turn or (start.is_named and not has_twin))
    is_reseeded = start.follows(job) and SEED in start.differences(job)  # as in a sweep
    has_name = here.description.command[NAME] != "job" and not (has_twin or is_reseeded)
    return Case(
        state,
        changes,
        is_given=start.names(job),
        is_restart=start.passes(job),
        is_only=not any(_is_rival(one, job, Change.COMMAND in changes) for one in peers if one.id != job.id),
        has_name=has_name or is_trusted,
        has_step=has_step,
        has_twin=has_twin,
    )


def _is_rival(other: StoredJob, job: StoredJob, by_command: bool) -> bool:
    """Whether ``other`` shows that a start with another command, or else seed, may be a further trial."""
    note = other.note
    is_beside = note.process == job.note.process or bool(note.attempts.items() & job.note.attempts.items())
    if by_command:
        return is_beside or _age(other) > _age(job) or state_of(other) is not State.FINISHED
    names = differences(note.description, job.note.description, may_resize=False)
    return is_beside and SEED in names and ARGUMENTS not in names


def _age(job: StoredJob) -> float:
    return job.note.started_unix_s


def _answer(action: Action, job: StoredJob, twins: Jobs, names: list[str]) -> Choice:
    """Put into words what the table has said of ``job``, from which the start differs in ``names``."""
    path = newest([job])
    if action is Action.REFUSE:
        why = f"it differs in {some(names)}" if names else "no step of it can be repeated"
        return _in_doubt("that is still running" if job.is_alive else why, [job, *twins])
    if action is Action.BEGIN:
        why = f"it trains the finished job of {path} again, since no step of it can be repeated"
        return Choice(action, message=f"{why}: to keep such a job, give its Trainer a job=", replaced=job)
    warning = f"this start continues {path}, although it differs in {some(names)}" if names else ""
    if not names and action is Action.CONTINUE and state_of(job) is not State.INTERRUPTED:
        warning = f"this start takes the ended job of {path}; if that is another, {NAME_TRIALS}"
    return Choice(action, path, [job], warning, twins)


def _in_doubt(why: str, candidates: Jobs) -> Choice:
    message = cannot_tell(why, [newest([job]) for job in candidates])
    return Choice(Action.REFUSE, message=message, twins=candidates)


def _of_export(start: Start, export: Export, jobs: Jobs) -> Choice | None:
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
    return None if start.given else BEGIN


def _of_given(start: Start, given: StoredJob, jobs: Jobs, retrained: StoredJob | None) -> Choice:
    """Decide what a named checkpoint means to one Trainer. All Trainers of a process see FTHSDP_BEGIN_WITH.
    If their own command has written it, each goes on with its own job. Otherwise it is their base model."""
    here, branch = start.note, Choice(Action.BRANCH, newest([given]))
    stored = next((job for job in jobs if job.id == given.id), given)
    writer = stored._replace(saved=given.saved, is_alive=False)
    if start.is_base or not (writer.note.process and writer.note.shares(here, ARGUMENTS)):
        return _from_base(start, given, jobs)
    gone = {writer.id, *(job.note.replaces for job in jobs)}
    others = [job for job in jobs if job.note.process == writer.note.process and job.id not in gone]
    family = [writer, *(job for job in others if job.note.replaces != writer.id)]
    heirs = [job for job in jobs if job.note.replaces == writer.id and job != retrained]
    has_got_name = not any(job.note.shares(here, NAME) for job in family)
    if any(job.id in start.taken or start.restarts(job) for job in heirs):
        del family[0]  # another Trainer of this command has gone on from it
    elif not here.number and (has_got_name or (len(family) == 1 and not writer.note.number)):
        is_same = state_of(writer) is State.INTERRUPTED or start.changes(writer) in Change.SOURCE
        return branch._replace(replaced=writer if is_same else None)
    found = _among(start._replace(is_named=True), family, family)
    if found.own and found.own[0].id == writer.id:
        return branch._replace(replaced=writer)
    if found.action is not Action.BEGIN or found.own:
        return found
    why = "FTHSDP_BEGIN_WITH names a checkpoint of another Trainer of this command"
    if here.number or writer not in family:
        return Choice(Action.BEGIN, message=f"{why}, so this one begins at step 0")
    return refused(why, [[given]], "name a copy of it", "unset it")


def _from_base(start: Start, given: StoredJob, jobs: Jobs) -> Choice:
    """Let each Trainer branch, unless it is a trial of a sweep over seeds, which would all end alike."""
    base = newest([given])
    for job in (job for job in jobs if job.note.parent == base):
        changes, is_beside = start.changes(job), job.id in start.taken or start.is_beside(job)
        if is_beside and Change.SEED in changes and Change.SETTINGS not in changes:
            why = "FTHSDP_BEGIN_WITH would give two seeds the same weights"
            return refused(why, [[given]], "set it only for the command that has written it", "unset it")
    warning = f"this Trainer too begins with {base} (FTHSDP_BEGIN_WITH)"
    return Choice(Action.BRANCH, base, message=warning if start.note.number else "")
