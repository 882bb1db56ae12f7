"""Checks that restarts and rollbacks lose no checkpointed work, and that the job's output reports them.

Each check yields an error message, or "" if it passes.
"""

import errno
import os
import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from faultinject import vocabulary as v
from ftruntime.plain_script.names import kind_of_file

from .checkpoints import saves
from .history import History, Step
from .records import SAVING, Read, Saved
from .run import Run

DISK_FAULTS: Final = v.DiskFull | v.CheckpointDamaged | v.CheckpointUnreadable


def restarts(history: History) -> Iterator[tuple[Step, Step]]:
    """Yield (last step before, first step after) for each rollback and each resubmission of the job."""
    for before, step in pairwise(history.all_steps):
        if step.number <= before.number or step.submission != before.submission:
            yield before, step


def losses(run: Run, history: History, saves_optimizer: bool) -> Iterator[str]:
    """Check each restart against the checkpoints that were complete by then."""
    for before, step in restarts(history):
        if history.trainer is not None:
            needed, reason = _needed_by_trainer(run, before, step)
        else:
            needed, reason = _needed_by_plain_job(run, history, step, saves_optimizer)
        if step.number < needed:
            yield f"the job goes back from step {before.number + 1} to step {step.number}, although {reason}"
        elif needed:  # with nothing saved, nothing could be lost
            yield ""


def _needed_by_trainer(run: Run, before: Step, step: Step) -> tuple[int, str]:
    """Return the earliest step from which a Trainer may resume, and the reason for that limit.

    Resuming from an earlier step would lose work that the job had to keep. ``before`` is the job's last step
    before the restart, and ``step`` is its first step after the restart.
    """
    so_far = run.submissions[: step.submission + 1]
    # An order to go back to a step that the job had not reached must have come after this restart.
    ordered = (each.sent_back for each in so_far if each.sent_back is not None)
    targets = [target for target in ordered if target <= before.number + 1]
    if targets and step.number <= before.number:  # a submission that has lost nothing may precede the order
        return min(targets), f"it was sent back only to step {min(targets)}"
    between = so_far[before.submission :]
    was_asked = all(isinstance(fault, v.Notice | v.Order) for each in between for fault in each.struck)
    # The launcher has a status of its own for a stop that left steps unsaved.
    if len(between) > 1 and was_asked and between[0].status in (0, 1):
        return before.number + 1, "it was asked to stop and did not report unsaved steps"
    if len(between) > 1 and between[0].hasty and len(run.faults) == 1:
        return before.number + 1, "it had time left to save after SIGTERM"
    if run.faults and all(isinstance(fault, v.AllReplicasRaise | v.StepAlwaysFails) for fault in run.faults):
        return before.number + 1, "its replicas held that state when they raised an exception"
    saved = [record.step for record in run.records[: step.place] if isinstance(record, Saved)]
    doubtful = min((each.doubtful for each in between if each.doubtful), default=0)
    usable = [number for number in saved if not doubtful or number < doubtful]
    if saved and not usable:  # it must wait for the repair, and not begin anew
        return 1, f"it had a checkpoint of step {max(saved)}, which it could not read"
    newest = max(usable, default=0)
    return newest, f"it had a checkpoint of step {newest}"


def _needed_by_plain_job(run: Run, history: History, step: Step, with_optimizer: bool) -> tuple[int, str]:
    """Return the earliest step from which a job without a Trainer may resume, and the reason for that limit.

    Resuming from an earlier step would lose saved work. ``step`` is the job's first step after the restart.

    A script may keep several series of checkpoints, such as the last and the best. Only the series that it
    has read are considered, each with its newest complete save.
    """
    earlier = run.records[: step.place]
    complete = [save for save in saves(earlier, with_optimizer) if save.finished_at]
    updates = {(each.view.first.start, each.view.first.index): each.number + 1 for each in history.all_steps}
    newest = {kind_of_file(path): updates.get(save.update, 0) for save in complete for path in save.paths}
    reads = (each for each in earlier if isinstance(each, Read) and each.submission == step.submission)
    series = {kind_of_file(each.path) for each in reads} & newest.keys()
    if not series or any(isinstance(fault, DISK_FAULTS) for fault in run.faults):
        needed = 1 if complete else 0  # any checkpoint will do
        return needed, "it had saved a checkpoint. If it needs arguments to resume, give --resume"
    needed = min(newest[kind] for kind in series)
    return needed, f"it had a checkpoint of step {needed}"


def output_and_orders(run: Run, history: History) -> Iterator[str]:
    """Check that a Trainer's job reported lost steps and full disks in its output, and obeyed the operator's
    ``fthsdp tell`` commands, such as a rollback. Yield an error message for each check, or "" if it
    passes."""
    output = run.output.read_text(errors="replace")
    for number, each in enumerate(run.submissions):
        yield from each.checks
        # Another fault, or a refusal, is a good reason not to obey.
        if each.sent_back is not None and len(run.faults) == 1 and not any(each.checks):
            later = (step for _, step in restarts(history) if step.submission >= number)
            obeyed = any(step.number == each.sent_back for step in later)
            yield "" if obeyed else f"the job does not go back to step {each.sent_back}, as it was told to"
        # A disk that fills up outside a save may refuse only a file that the job can do without.
        hits_a_save = any(isinstance(fault, v.DiskFull) and fault.point == SAVING for fault in each.struck)
        if hits_a_save and each.status == 0 and run.has_acted(v.DiskFull):
            yield "" if os.strerror(errno.ENOSPC) in output else "no line says that the disk is full"
    for before, step in restarts(history):
        between = run.submissions[before.submission + 1 : step.submission + 1]
        # A new store does not know how far the job had come.
        if step.number <= before.number and not any(each.new_store for each in between):
            lost = before.number + 1
            # The step after the last recorded one may have been committed too.
            # It takes two lines if the first checkpoint proves to be unreadable.
            direct = rf"step ({lost}|{lost + 1})\b.* step {step.number}\b"
            by_way_of = rf"step ({lost}|{lost + 1}) to step (\d+)\b(?s:.*)step \2 to step {step.number}\b"
            is_told = re.search(direct, output) or re.search(by_way_of, output)
            yield (
                ""
                if is_told
                else f"no line says that the job goes back from step {lost} to step {step.number}"
            )
