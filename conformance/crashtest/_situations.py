"""Finds the hard situations (``faultinject/_situations.py``) that a run of a crash test has met."""

from collections import Counter

from faultinject import JobShape, kind_of
from faultinject._situations import Course, Injection, Situation, shown_by
from faultinject.journals.situations import situations_in

from .history import History
from .records import SAVING, Reached, Read, Struck
from .run import Run

# A job without a Trainer has no replicas, and no event log.
OF_ANY_JOB = (Situation.SAVE_CUT_OFF, Situation.RESTART_FROM_CHECKPOINT, Situation.LATE_FAULT)


def course_of(baseline: Run, history: History, shape: JobShape) -> Course:
    steps = len(history.steps)
    if history.trainer is not None and (found := situations_in(baseline.folder / "job", steps=steps)):
        return found[0]
    saves = {each.step for each in baseline.records if isinstance(each, Reached) and each.point == SAVING}
    return Course(shape, steps, tuple(sorted(saves - {0})))


def met_in(run: Run, course: Course, has_trainer: bool) -> dict[Situation, int]:
    """Return how often ``run`` has met each situation that its job can meet."""
    struck = {each.fault: each for each in run.records if isinstance(each, Struck)}
    injections = [
        Injection(kind_of(run.faults[index]), each.point, each.step)
        for index, each in struck.items()
        if index not in run.idle
    ]
    counts: Counter[Situation] = shown_by(injections, course)
    if not has_trainer:
        resumed = {each.submission for each in run.records if isinstance(each, Read) and each.submission}
        counts[Situation.RESTART_FROM_CHECKPOINT] = len(resumed)
        return {each: counts[each] for each in course.can_meet() if each in OF_ANY_JOB}
    for folder in run.folder.glob("job*"):  # a fault may move the job to another folder
        if found := situations_in(folder, injections, course.steps):
            counts |= found[1]
    return {each: counts[each] for each in course.can_meet()}
