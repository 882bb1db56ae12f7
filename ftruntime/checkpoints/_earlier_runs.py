"""Treats the runs of a job that has lost its folder again and again as one row of checkpoints.

Each launcher with an empty disk begins a run (``runs.py``), and ranks rotate only their own run's
checkpoints. The launcher deletes those of earlier runs, by the first row that applies:

    what                                                            is deleted
    --------------------------------------------------------------  ---------------------------------------
    a run of another job, or with other settings, code or phase     never
    a run that was not continued from its newest checkpoint         never: the job has forked there
    a milestone, a base, or a finished model (``_kept.py``)         never
    an early end (``_early_ends.py``)                               by a later one
    a run's initial state                                           once the present run has its own
    any other checkpoint                                            once ``checkpoints_kept`` newer exist
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from pathlib import Path
from typing import Final

from ftruntime.observe import say
from ftruntime.protocol.config import SETTINGS
from ftruntime.protocol.description import Program, differing
from ftruntime.protocol.head import CANDIDATE, MILESTONE, SKIPPING, Checkpoint, Head
from ftruntime.protocol.ids import Lineage, Step
from ftruntime.protocol.ledger import exhausted
from ftruntime.protocol.milestones import kept_candidates, name_of
from ftruntime.protocol.setting import Scope

from ._early_ends import EarlyEnds, _lasting, last_steps_before, recorded_up_to, trains_alike
from ._kept import MARKS_FINISH, adopt_run, early_ends_in, early_file, keep_file, protect
from .catalogue import (
    NAME,
    is_original,
    is_published,
    is_sealed,
    is_valid,
    read_seal,
    remove_if_empty,
    step_in,
)
from .deadline import request
from .job_note import StoredJob
from .jobs import _has_given_up_steps, run_folders
from .notes import read_note
from .object_path import location
from .phase_ends import EARLIER, STOPPED, earlier_ends, own_end
from .rotation import NAME_OR_DRAFT, _delete_if_own, settle, superseded
from .runs import INITIAL, SKIPS, Run, read_run

INITIAL_OR_DRAFT: Final = re.compile(rf"{INITIAL}(\.(part|by)-\d+-\d+(-links)?)?")
# In the order of their deletion. By its settings, a later launcher finds a run that is half deleted.
NOTES: Final = ("weights-", "rollback-", SKIPS, STOPPED, EARLIER, MARKS_FINISH, "settings-")


def runs_in(place: Path, known: Mapping[Path, Run]) -> dict[Path, Run]:
    """Return the runs of all jobs by their folders, the highest number first, without reading those that are
    ``known``. Like all that follows, it raises OSError, BadCheckpoint and ConfigError."""
    folders = sorted(place.glob("[0-9a-f]" * 12))  # see ``folder_of``
    runs = [(folder, run) for folder in folders if (run := known.get(folder) or read_run(folder))]
    return dict(sorted(runs, key=lambda found: -found[1].number))


def earlier_checkpoints(folder: Path) -> list[Path]:
    """Return the valid checkpoints of earlier runs that lead to the run in ``folder``, the oldest first."""
    runs = runs_in(folder.parent, {})
    if (run := runs.get(folder)) is None or not run.key:
        return []
    return sorted(recorded_up_to(last_steps_before(folder, run, runs)), key=step_in)


def keep_finished(folder: Path, step: Step, lineage: Lineage, head: Head | None) -> None:
    """Protect the checkpoint of the state at which the run in ``folder`` has ended, if there is one. A stop
    that an operator has ordered in ``head`` is only an interruption. Errors are logged."""

    def keep() -> bool:
        if head and step == head.until != head.goal and read_note(folder / STOPPED, int) != step:
            return False
        if head and 0 < head.goal < step:  # a requeued batch script has repeated an earlier stage
            return False
        found = list(folder.glob(f"{name_of(step, lineage, '')}*"))
        if step and not found and lineage.startswith(folder.name):  # this run had nothing left to train
            found = [path for path in earlier_checkpoints(folder) if step_in(path) == step]
            found = found or list(folder.glob(INITIAL))
        is_early = bool(found and head and _is_early(folder, head))
        for path in found:
            protect(path, is_early and path.name != INITIAL)
        return is_early

    def rotate() -> None:
        if head and folder in (runs := runs_in(folder.parent, {})):
            EarlyEnds(folder, step, runs).rotate([checkpoint.name for checkpoint in head.checkpoints])

    try:
        if not request(keep):
            return
    except (OSError, ValueError) as error:
        say(f"step {step} in {folder} cannot be marked to be kept, so copy it before you train on: {error}")
        return
    try:
        request(rotate)
    except (OSError, ValueError) as error:
        say(f"the checkpoints of the job's earlier stops in {folder.parent} cannot be deleted: {error}")


def _is_early(folder: Path, head: Head) -> bool:
    """Whether the job has steps and data left. With ``job.stop()`` in its last step, the head hides that."""
    if 0 < head.goal <= head.end.step:
        return False
    run = read_run(folder)
    return run is not None and not exhausted(head.plan.base.ledger, run.config.stream_ends)


def keep_base(folder: Path, step: Step, earlier: Run, run: Run | None, is_alone: bool = False) -> None:
    """Keep an early end for ever if ``run`` begins other training from it. It is at ``step`` of the
    ``earlier`` run in ``folder``, and ``run`` is None for a branch. Errors are logged."""
    if run is not None and trains_alike(earlier, run):
        # A launcher's new run with any other difference may be another experiment, as in the table above.
        if is_alone or run.number == earlier.number or _has_same_settings(earlier, run):
            return

    def keep() -> None:
        ends = early_ends_in(folder)
        if step == earlier.config.origin.step:  # that run has only a copy, as its initial state
            ends += [path for path in earlier_checkpoints(folder) if early_file(path).exists()]
        for path in ends:
            if step_in(path) == step:
                protect(path)

    try:
        request(keep)
    except (OSError, ValueError) as error:
        say(f"step {step} in {folder} cannot be marked to be kept, so its job may delete it: {error}")


class EarlierRuns:
    """Rotates the checkpoints that a job has saved under its earlier ``job_ids``. It remembers what it has
    read, because the pass after a launch's last save has only seconds.

    runs:  those of all jobs in the place, after the last pass
    """

    def __init__(self, job_ids: Collection[str], runs: Mapping[Path, Run] | None = None) -> None:
        self._job_ids = job_ids
        self.runs = dict(runs or {})
        self._valid: set[Path] = set()

    def rotate(self, folder: Path, listed: Iterable[str]) -> bool:
        """Delete what the run in ``folder`` has made obsolete with the checkpoints that its head has
        ``listed``. Return whether that is all, so that no later save needs another call."""
        runs = self.runs = runs_in(folder.parent, self.runs)
        own = [folder / name for name in listed if is_sealed(folder / name)]
        if folder not in runs or not (own or is_published(folder / INITIAL)):
            return False
        earlier = dict(self.continued_by(folder))
        valid = [*own, *(path for saved in earlier.values() for path in saved)]
        steps = sorted({step_in(path) for path in valid if _rotates(path)})
        kept = runs[folder].config.checkpoints_kept
        oldest = steps[-kept] if len(steps) >= kept else 0
        bases = {run.began_with for run in runs.values()}
        is_done = True
        for other, saved in reversed(earlier.items()):  # the oldest first, so that a kill leaves no gap
            # Until this run has saved, a start may continue from that one's initial state (``jobs.py``).
            is_needed = not (own or saved) and (_has_given_up_steps(other) or (other / SKIPS).exists())
            if is_needed or not _rotate(other, runs[other], oldest, bases, superseded(kept)):
                is_done = False
            elif _delete_if_only_notes(other):
                del runs[other]
        return is_done

    def continued_by(self, folder: Path) -> Iterator[tuple[Path, list[Path]]]:
        """Yield the runs that ``folder`` merely continues, newest first, each with its valid checkpoints."""
        run = successor = self.runs[folder]
        phase = earlier_ends(folder)
        for other, earlier in self.runs.items():
            if other == folder or earlier.job_id not in self._job_ids or earlier.number > run.number:
                continue
            if not _has_same_settings(earlier, run) or earlier_ends(other) != phase or own_end(other):
                continue
            adopt_run(other)
            # It is listed anew each time, because a launcher that was taken for dead may save on.
            named = {path for path in other.glob("step-*") if NAME.fullmatch(path.name)}
            self._valid |= {
                path for path in sorted(named - self._valid) if is_valid(path) and is_original(path)
            }
            saved = sorted(named & self._valid)
            if not saved:
                yield other, saved
            elif earlier.key == run.key and max(map(step_in, saved)) == successor.config.origin.step:
                successor = earlier
                yield other, saved


def _rotates(checkpoint: Path) -> bool:
    return not checkpoint.name.endswith((MILESTONE, SKIPPING, CANDIDATE))


def _has_same_settings(one: Run, other: Run) -> bool:
    """Arguments and code count too, because they are all that tells the script of a launcher's nodes from
    another experiment's."""
    names = [
        name
        for name, setting in SETTINGS.items()
        if setting.scope is Scope.STATE and not (setting.derived or setting.follows)
    ]
    settings_of = attrgetter(*names)
    ours, theirs = one.program or Program(), other.program or Program()
    script, other_script = one.script or {}, other.script or {}
    return not (
        settings_of(one.config) != settings_of(other.config)
        or differing(script, other_script)
        or (script.keys() ^ other_script.keys()) - {"the microbatch"}  # which not every run has noted
        or ours.edits(theirs)
        or differing(ours.constants, theirs.constants)
        or differing(_lasting(ours.variables), theirs.variables)
    )


def _rotate(folder: Path, run: Run, oldest: Step, bases: Collection[str], reason: str) -> bool:
    """Delete the checkpoints of an earlier ``run`` before step ``oldest``. Return False if some have yet to
    become obsolete."""
    paths = sorted(folder.iterdir(), key=lambda path: (step_in(path), path.name))
    is_done = True
    for path in paths:
        checkpoint = path.with_name(path.name.partition(".")[0])  # ``path`` may be its upload or draft
        if INITIAL_OR_DRAFT.fullmatch(path.name):
            if run.number or not run.began_with:  # a branch's first state may be the only copy of its base
                _delete_if_own(path, reason)
        elif NAME_OR_DRAFT.fullmatch(path.name):
            is_named = checkpoint.name in bases or keep_file(path) in paths or early_file(path) in paths
            is_milestone = checkpoint.name.endswith(MILESTONE)
            if is_named or (is_milestone and (is_sealed(checkpoint) or is_published(checkpoint))):
                continue
            if step_in(path) < oldest:
                _delete_if_own(path, reason)
            else:
                is_done = False
    return is_done


def _delete_if_only_notes(folder: Path) -> bool:
    left = sorted(folder.iterdir())
    # Some object stores go on listing a prefix that has no objects.
    if any(_has_content(path) for path in left if not path.name.startswith(NOTES)):
        return False
    for start in NOTES:
        for path in (path for path in left if path.name.startswith(start)):
            path.unlink(missing_ok=True)
    remove_if_empty(folder)
    return True


def _has_content(path: Path) -> bool:
    is_checkpoint = NAME_OR_DRAFT.fullmatch(path.name) or INITIAL_OR_DRAFT.fullmatch(path.name)
    return not is_checkpoint or any(path.glob("*"))


def rotate_restarts(job: StoredJob) -> None:
    """Apply ``checkpoints_kept`` to all runs of a job without a launcher together. Each restart begins a run
    with a folder of its own, so a job that is often requeued would otherwise fill the disk."""
    saved = [location(one.path) for one in job.saved]
    if not saved or (run := read_run(saved[-1].parent)) is None:
        return
    seals = {path.name: read_seal(path) for path in saved}
    listed = [Checkpoint(name, seal.step, seal.lineage, seal.ledger) for name, seal in seals.items()]
    kept = [checkpoint for checkpoint in listed if checkpoint.rotates][-run.config.checkpoints_kept :]
    kept += kept_candidates(listed, run.config.checkpoints_kept)
    kept += [] if listed[-1] in kept else [listed[-1]]
    for folder in run_folders(location(job.place), job.id):
        adopt_run(folder)
        settle(folder, kept, run.config.checkpoints_kept, resumed_at=listed[-1].step)
        _delete_if_own(folder / INITIAL, superseded(run.config.checkpoints_kept))
