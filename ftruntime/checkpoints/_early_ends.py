"""Bounds the checkpoints at which a script has ended its job early, by ``job.stop()``, ``break`` or an exit.

Such an *early end* may be a finished model, or only a pause before a time limit. So the job keeps its newest
``checkpoints_kept`` of them beside its ordinary checkpoints, each after which an argument has changed, and
for ever one from which other training has begun (README.md).

All functions raise OSError, BadCheckpoint and ConfigError.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Final

from ftruntime.protocol.description import LAYOUT, Program, differing
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import CANDIDATE, MILESTONE, SKIPPING
from ftruntime.protocol.ids import Step

from ._kept import early_ends_in, early_file, keep_file, protect
from .catalogue import is_valid, recorded, step_in
from .inventory import _PASSING_VARIABLE
from .jobs import job_note, other_ids
from .notes import read_note, write_note
from .phase_ends import earlier_ends, own_end
from .rotation import NAME_OR_DRAFT, _delete_if_own
from .runs import Run

# An elastic or extended job changes these, and still trains the same model.
_SIZES: Final = (LAYOUT, "the microbatch", "epochs")


class EarlyEnds:
    """Finds the early ends that lead to ``step`` of the run in ``folder``. ``runs`` has all of the place, the
    highest number first. A branch's ends are not among them, nor those that the job has gone back from.

    paths:  those that may go in their turn, the oldest first
    """

    def __init__(self, folder: Path, step: Step, runs: Mapping[Path, Run]) -> None:
        self._folder = folder
        self._run = run = runs[folder]
        ids = [run.job_id, *other_ids(folder.parent, run.job_id)] if run.job_id else []
        own = {other: one for other, one in runs.items() if one.job_id in ids}
        self._last_steps = {folder: step} | last_steps_before(folder, run, own)
        ends = (
            path
            for at, last in self._last_steps.items()
            for path in early_ends_in(at)
            if step_in(path) <= last
        )
        bases = {one.began_with for one in runs.values()}
        self.paths = sorted((path for path in ends if path.name not in bases and _may_go(path)), key=step_in)

    def rotate(self, listed: Collection[str]) -> None:
        """Delete all but the newest ``checkpoints_kept``, except those that the head has ``listed``.

        The last one with the same arguments stays too, unless the disk is full: a deadline is an argument.
        """
        if self.paths and step_in(self.paths[-1]) == self._last_steps[self._folder]:
            self._note_inputs(self.paths[-1])
        self._keep_before_lasting_change()
        kept = self._run.config.checkpoints_kept
        pairs = zip(self.paths[:-kept], self.paths[1:], strict=False)
        repeated = (path for path, later in pairs if not differing(_inputs_of(path), _inputs_of(later)))
        if not (older := [path for path in repeated if path.name not in listed]):
            return
        saved = recorded_up_to(self._last_steps)
        for path in older:
            if sum(step_in(one) > step_in(path) and _trust(one) >= _trust(path) for one in saved) >= kept:
                self.delete(path, f"the job has stopped early {kept} more times (checkpoints_kept is {kept})")

    def _note_inputs(self, end: Path) -> None:
        program = self._run.program or Program()
        words = program.arguments.split()
        inputs = {str(place): word for place, word in enumerate([str(len(words)), *words])}
        with suppress(OSError):  # a full disk must not prevent the deletions
            if not _inputs_of(end):
                write_note(early_file(end), inputs | _lasting(program.variables))

    def _keep_before_lasting_change(self) -> None:
        """Keep an end for ever if an argument has changed after it, and then held for two ends. That may be
        the weight of a loss, which the Trainer does not see. A deadline changes every time."""
        if len(self.paths) < 3:
            return
        before, after, last = map(_inputs_of, self.paths[-3:])
        if set(differing(before, after)) <= set(differing(after, last)):
            return
        between = range(step_in(self.paths[-3]), step_in(self.paths[-2]))
        saved = (path for at in self._last_steps for path in recorded(at) if step_in(path) in between)
        if not any(keep_file(path).exists() for path in saved):  # or that one is the change's base
            protect(self.paths.pop(-3))

    def delete(self, path: Path, reason: str) -> None:
        """Delete an early end. One from which a restart without a launcher may repeat a step is only left to
        the usual rotation."""
        early_file(path).unlink(missing_ok=True)
        note = job_note(self._folder.parent, self._run.job_id)
        is_repeated = note and note.step and note.step.checkpoint.endswith(f"/{path.name}")
        is_origin = note and note.process and step_in(path) == self._run.config.origin.step
        if not (is_repeated or is_origin):
            for part in (path, *path.parent.glob(f"{path.name}.*")):  # it may point to an upload or draft
                if NAME_OR_DRAFT.fullmatch(part.name):
                    _delete_if_own(part, reason)


def last_steps_before(folder: Path, run: Run, runs: Mapping[Path, Run]) -> dict[Path, Step]:
    """Return up to which step each earlier one of ``runs`` leads to ``run``, which is in ``folder``."""
    phase = earlier_ends(folder)
    earlier = (at for at, one in runs.items() if one.key == run.key and one.number < run.number)
    found: dict[Path, Step] = {}
    step = run.config.origin.step
    # A run that has saved nothing shares its number with the next, whose steps it must not cut off.
    for _, group in groupby(earlier, lambda at: runs[at].number):
        folders = [at for at in group if earlier_ends(at) == phase]
        found |= dict.fromkeys(folders, step)
        step = min([step, *(runs[at].config.origin.step for at in folders)])
    return found


def recorded_up_to(last_steps: Mapping[Path, Step]) -> list[Path]:
    return [path for at, last in last_steps.items() for path in recorded(at) if step_in(path) <= last]


def _inputs_of(end: Path) -> dict[str, str]:
    """Return the digests of the arguments and environment variables with which ``end`` was trained."""
    try:
        return read_note(early_file(end), dict[str, str]) or {}
    except ConfigError:  # the mark is still empty
        return {}


def _lasting(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: digest for name, digest in variables.items() if not _PASSING_VARIABLE.search(name)}


def _may_go(path: Path) -> bool:
    if path.name.endswith(MILESTONE) or keep_file(path).exists() or not is_valid(path):
        return False
    end = own_end(path.parent)
    return end is None or end.checkpoint != path.name


def _trust(checkpoint: Path) -> int:
    """Rank the kinds of checkpoints: none displaces one of a higher rank."""
    return 0 if checkpoint.name.endswith(SKIPPING) else 1 if checkpoint.name.endswith(CANDIDATE) else 2


def trains_alike(one: Run, other: Run) -> bool:
    """Whether two starts have the same training settings. Arguments and the first values of the
    script's own state do not count, since they may hold a deadline or the time."""
    return not differing(_training_settings(one), _training_settings(other))


def _training_settings(run: Run) -> dict[str, str]:
    config, script = run.config, run.script or {}
    schedulers = script.get("the scheduler", "").split()
    names = (name for name in script if "." not in name or name.partition(".")[0] in schedulers)
    batch = config.replicas * config.samples_per_step, config.batch, config.divisor, config.lr_scaling
    return {
        **{name: script[name] for name in names if name not in _SIZES},
        **(run.program or Program()).files,  # the code, which has the loss, and config files
        "the batch": repr(batch),
        "the schedule": repr(any(name.startswith("lr at step") for name in script)),
        "the scaler": repr(any(name.endswith("._growth_tracker") for name in script)),
    }
