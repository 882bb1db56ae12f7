"""The one table that says what a start does with a stored job. docs/checkpoints.md has the same rows.

An *experiment* is a command with its source files and settings. The table keeps two promises: no start takes
another experiment's state unless the user has named it, and no interrupted job begins anew beside its
checkpoint. Where the facts leave that open, it refuses. Nothing here does I/O.
"""

import enum
from collections.abc import Mapping
from functools import reduce
from operator import or_
from typing import Literal, NamedTuple


class Change(enum.Flag):
    """How a start differs from the experiment of a job. The higher the value, the more they differ."""

    NONE = 0
    WEIGHTS = enum.auto()  # the initial ones, or a large seed. Both may be new at each start of one job
    SEED = enum.auto()  # one that is small enough to be chosen by hand
    SOURCE = enum.auto()  # its code, or a file of settings
    COMMAND = enum.auto()  # its arguments, or an environment variable that its source names
    SETTINGS = enum.auto()  # what the Trainer is given: options, shapes and data
    PROGRAM = COMMAND | SOURCE


class State(enum.Enum):
    ALIVE = enum.auto()
    INTERRUPTED = enum.auto()  # by a signal or an error; in a launcher's folder, any job that is unfinished
    STOPPED = enum.auto()  # by ``break`` or ``job.stop()``: for good, or only before a time limit
    FINISHED = enum.auto()


class Action(enum.Enum):
    CONTINUE = enum.auto()
    TEST = enum.auto()  # continue if the job's recorded step gives the same gradient, and else refuse
    BRANCH = enum.auto()
    BEGIN = enum.auto()
    REFUSE = enum.auto()


class Case(NamedTuple):
    """The facts of one start and one stored job.

    folder:      which kind of launcher's folder holds the job; "" without the launcher
    is_given:    whether ``--begin-with`` names the job
    is_restart:  whether the start is a later attempt of the Slurm job or torchrun agent that has run it
    is_only:     whether that has made no other job which the start could be
    trains:      whether the start has a step left to train
    extends:     whether it changes nothing but the job's end
    repeats:     whether it is an earlier stage of the job, or mends the export of a launch that has failed
    has_name:    whether both have one ``job=``, which no twin shares
    has_step:    whether the job has recorded a step that this start can repeat
    has_twin:    whether another job of the command looks the same
    """

    state: State
    changes: Change = Change.NONE
    folder: Literal["", "default", "named"] = ""
    is_given: bool = False
    is_restart: bool = False
    is_only: bool = True
    trains: bool = True
    extends: bool = False
    repeats: bool = False
    has_name: bool = False
    has_step: bool = False
    has_twin: bool = False


def changes_in(differences: Mapping[str, Change]) -> Change:
    return reduce(or_, differences.values(), Change.NONE)


def refusal(why: str, to_continue: str, to_begin: str) -> str:
    return f"{why}: to continue, {to_continue}; to begin anew, {to_begin}"


def rule(case: Case) -> Action:
    """Return what the start does. BEGIN means that the job is not this start's."""
    state, changes = case.state, case.changes
    if state is State.INTERRUPTED:
        changes &= ~Change.WEIGHTS
    if state is State.ALIVE:  # 1
        return Action.REFUSE if case.is_restart and not changes else Action.BEGIN
    if case.is_given:  # 2
        return Action.CONTINUE
    if not changes and (case.folder or state is State.INTERRUPTED):  # 3
        return Action.CONTINUE
    if case.is_restart and state is State.INTERRUPTED and changes in (Change.COMMAND, Change.SEED):  # 4
        return Action.CONTINUE if case.is_only else Action.REFUSE
    if case.folder:
        if state is State.FINISHED and not case.trains:  # 5
            return Action.CONTINUE if case.repeats else Action.REFUSE
        if case.folder == "named":  # 6
            return Action.CONTINUE
        is_extended = state is State.FINISHED and case.extends
        return Action.CONTINUE if is_extended or case.repeats else Action.REFUSE  # 7
    if not case.is_restart:  # 8
        return Action.REFUSE if state is State.INTERRUPTED and changes is Change.SEED else Action.BEGIN
    if state is State.FINISHED:  # 9
        if changes not in Change.SOURCE | (Change.WEIGHTS if case.has_name else Change.NONE):
            return Action.BEGIN
        unproven = Action.REFUSE if case.has_twin else Action.BEGIN
        return Action.CONTINUE if case.has_name else Action.TEST if case.has_step else unproven
    has_command = Change.COMMAND not in changes
    if Change.SETTINGS in changes:  # 10, as is the rest
        may_be_its_own = has_command and (state is State.INTERRUPTED or Change.SOURCE in changes)
        return Action.REFUSE if may_be_its_own else Action.BEGIN
    if state is State.STOPPED and not has_command and (changes is not Change.COMMAND or not case.is_only):
        return Action.BEGIN  # the next trial of a sweep whose trials stop early
    if case.has_name and has_command:
        return Action.CONTINUE
    if state is State.STOPPED and changes in Change.COMMAND:
        unproven = Action.REFUSE if changes or case.has_twin else Action.CONTINUE
        return Action.TEST if case.has_step else unproven
    return Action.REFUSE
