"""Gathers the facts by which ``resume/table.py`` judges a start in the stopped job of a launcher's folder.

Only rank 0 of a replica calls the functions that read.
"""

import contextlib
import os
import shlex
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints._earlier_runs import earlier_checkpoints
from ftruntime.checkpoints._kept import keep_file
from ftruntime.checkpoints.catalogue import recorded, step_in
from ftruntime.checkpoints.deadline import request
from ftruntime.checkpoints.job_note import SEED
from ftruntime.checkpoints.object_path import is_url
from ftruntime.checkpoints.runs import INITIAL, Run, run_of
from ftruntime.health.failure_record import _JOB_FINISHED, FailureRecord, write_failure
from ftruntime.protocol.description import CHOSEN_SEED, Program
from ftruntime.protocol.ledger import exhausted
from ftruntime.resume.experiment import edits
from ftruntime.resume.in_folder import (
    case_in_folder,
    changed_options,
    may_mend_export,
    only_raises_end,
    refusal_of,
)
from ftruntime.resume.table import Case, Change
from ftruntime.train.membership.environment import Environment
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.membership.sources import used_settings

from ._seed_choice import has_other_seed
from .resumption import Resumed


def refusal(why: str) -> MisfitError:
    """Return the error upon which the launcher leaves its job as it was."""
    write_failure(FailureRecord(0, _JOB_FINISHED, why))
    return MisfitError(why)


def trained_by(checkpoint: Path, step: int) -> Run | None:
    """Return the settings that have led to ``checkpoint``, which may be a run's copy of an earlier ``step``.
    Raises OSError, BadCheckpoint and ConfigError."""
    originals = earlier_checkpoints(checkpoint.parent) if checkpoint.name == INITIAL else []
    return run_of(next((path for path in reversed(originals) if step_in(path) == step), checkpoint))


class OtherExperiment(NamedTuple):
    """How a start differs from the ``run`` that has trained ``checkpoint``, the job's newest."""

    case: Case
    found: dict[str, Change]
    run: Run
    checkpoint: Path

    def check(self, me: Environment) -> None:
        path = shlex.quote(
            str(self.checkpoint if is_url(self.checkpoint) else os.path.relpath(self.checkpoint))
        )
        folder = os.path.relpath(me.journals.parent) if me.launch and me.journals else ""
        by_hand = f"add --begin-with {path}" if folder else f"set FTHSDP_BEGIN_WITH={path}"
        if why := refusal_of(self.case, self.found, folder, by_hand):
            raise refusal(why)

    def at_end(self, resumed: Resumed, trains: bool, until: int) -> OtherExperiment:
        """Add what the loop knows to the facts of a finished job."""
        request, then, step = resumed.request, self.run.program or Program(), resumed.newest_saved()[0]
        old, new = ((one or {}).get("epochs", "") for one in (self.run.script, request.script.values))
        ends = [(step, until), *([(int(old), int(new))] if old.isdecimal() and new.isdecimal() else [])]
        texts = request.program.texts if request.program else {}
        # Settings may differ too, since a schedule often follows from the end.
        extends = SEED not in self.found and only_raises_end(
            request.own, then, ends, texts | used_settings(texts)
        )
        is_stage = self.case.is_restart and until < step and until in map(step_in, _ends(self.checkpoint))
        options = changed_options(request.own.arguments, then.arguments)
        is_mended = "unexported" in request.me.folder_facts
        is_mended = is_mended and may_mend_export(self.found, options, sys.argv[1:])
        repeats = not trains and (self.case.repeats or is_stage or is_mended)
        return self._replace(case=self.case._replace(trains=trains, extends=extends, repeats=repeats))


def compared(resumed: Resumed, checkpoint: Path, settings: Callable[[Run], list[str]]) -> OtherExperiment:
    """Compare the start with the job of ``checkpoint``. ``settings`` names those that differ from a run's."""
    me, own, head, last = resumed.request.me, resumed.request.own, resumed.found.head, resumed.previous
    assert last is not None
    step, ledger, _ = resumed.newest_saved()
    programs = resumed.found.programs or (resumed.found.given.programs if resumed.found.given else {})

    def differences(run: Run) -> dict[str, Change]:
        found = (edits(own, run.program) if run.program else {}) | dict.fromkeys(
            settings(run), Change.SETTINGS
        )
        seeds = {one.seed for one in (*programs.values(), run.program or own)}
        if len(seeds) == 1 and max(own.seed, *seeds) < CHOSEN_SEED and has_other_seed(own, run):
            found[SEED] = Change.SEED
        return found

    run, found, is_kept, repeats = last, differences(last), False, False
    # Each replica may have arguments or variables of its own.
    has_own_inputs = any(edits(one, other) for one in programs.values() for other in programs.values())
    if has_own_inputs and me.replica in programs and not edits(own, programs[me.replica]):
        found = {name: kind for name, kind in found.items() if kind is Change.SETTINGS}
    is_same_launch = last.launch == me.launch if me.launch else me.life > 0
    is_base = bool(last.began_with) and not last.number and step == last.config.origin.step
    if is_same_launch or is_base:
        found = {}
    with contextlib.suppress(OSError, BadCheckpoint):  # loading it reports that
        is_kept = request(keep_file(checkpoint).exists)
        if found and (trainer := request(partial(trained_by, checkpoint, step))):
            run, found = trainer, differences(trainer)
        stages = (run_of(path) for path in (_ends(checkpoint) if found else ()) if step_in(path) < step)
        repeats = any(stage is not None and not differences(stage) for stage in stages)
    has_finished = is_kept or exhausted(ledger, last.config.stream_ends) or (head and head.goal == step)
    is_given = "given" in me.folder_facts if me.launch else me.begin_with == checkpoint
    case = case_in_folder(found, bool(has_finished), "default" in me.folder_facts, run.attempts)
    case = case._replace(is_given=is_given, repeats=repeats)
    return OtherExperiment(case, found, run, checkpoint)


def _ends(checkpoint: Path) -> list[Path]:
    """Return the checkpoints with which the job of ``checkpoint`` has finished a stage."""
    with contextlib.suppress(OSError, BadCheckpoint):
        saved = [*earlier_checkpoints(checkpoint.parent), *recorded(checkpoint.parent)]
        return [path for path in saved if keep_file(path).exists()]
    return []


def check_ended_phase(resumed: Resumed, checkpoint: Path) -> None:
    """Refuse to pass over a phase that another experiment has trained in the default folder."""
    me, own, run = resumed.request.me, resumed.request.own, resumed.found.run
    if run is None or run.program is None or resumed.found.running or run.launch == me.launch:
        return
    found = {} if only_raises_end(own, run.program) else edits(own, run.program)
    case = case_in_folder(found, False, "default" in me.folder_facts, run.attempts)
    OtherExperiment(case, found, run, checkpoint).check(me)
