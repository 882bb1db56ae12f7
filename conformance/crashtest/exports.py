"""Compares the files of weights that a job exports with those of the undisturbed run.

This catches wrong weights that no recorded update would show: a job may load others after its last save, or
forget its best loss and overwrite the best weights. A plain job's last exports are compared, since its
earlier ones are mostly parts of checkpoints. A Trainer writes its checkpoints itself, so all others count.
"""

from collections.abc import Iterator
from pathlib import Path

from .checkpoints import export_histories, exported_weights, has_content
from .findings import UNDISTURBED, describe
from .history import History, Whole, whole_of
from .noise import MARGIN
from .records import AFTER_LOOP, Exported
from .run import Run


class Exports:
    """Holds what the ``undisturbed`` run has exported. Weights may differ by the relative ``tolerance``."""

    def __init__(self, undisturbed: Run, history: History, tolerance: float) -> None:
        self._tolerance = tolerance
        self._is_elastic = history.is_elastic
        self._last_step = AFTER_LOOP
        if history.trainer and undisturbed.submissions[-1].cut:
            # A replica that was still evaluating has not written the exports of later steps.
            whole = (step.number for step in history.steps if len(step.views) >= history.trainer.replicas)
            self._last_step = max(whole, default=0)
        self._expected = self._final(undisturbed, history)

    def learn_from(self, second: Run, history: History) -> None:
        """Stop comparing the files that a second undisturbed run writes otherwise."""
        again = self._final(second, history)
        for path, one in self._expected.items():
            if not (one and (other := again.get(path)) and self._is_close(other, one, MARGIN)):
                self._expected[path] = None

    @property
    def unjudged(self) -> list[str]:
        """The names of the files that no case can compare."""
        paths = [path for path, one in self._expected.items() if not one or self._is_elastic]
        return sorted({Path(path).name for path in paths})

    def differences(self, run: Run, history: History) -> Iterator[str | None]:
        """For each file, yield its difference, "" if it is equal, or None if this run cannot tell."""
        compare = self._of_trainer if history.trainer else self._of_plain_job
        for path, theirs in self._expected.items():
            if theirs is not None:
                yield compare(run, history, path, theirs)

    def _of_plain_job(self, run: Run, history: History, path: str, theirs: Exported) -> str | None:
        if run.submissions[-1].cut:
            return None
        mine = exported_weights(run.records, run.folder).get(path)
        last = self._final(run, history)
        # A script that saves into two places in turn may end in the other one after a restart.
        elsewhere = [_weights(one) for other, one in last.items() if one and other not in self._expected]
        wanted = _weights(theirs)
        candidates = filter(None, [mine] if path in last else [mine, *elsewhere])
        if any(one.distance(wanted) <= self._tolerance * wanted.norm for one in candidates):
            return ""
        return describe(f"the content of {Path(path).name}", mine, wanted, UNDISTURBED).text if mine else None

    def _of_trainer(self, run: Run, history: History, path: str, theirs: Exported) -> str | None:
        """A fault may rightly cost an evaluation and its export, so a missing one is no difference. One that
        is wrong, or that a later step overwrites, is."""
        if not (mine := self._final(run, history).get(path)):
            return None
        if self._is_close(mine, theirs):
            return ""
        name = Path(path).name
        if mine.step == theirs.step:
            return describe(f"the content of {name}", _weights(mine), _weights(theirs), UNDISTURBED).text
        had_it = any(one.weights and self._is_close(one, theirs) for one in self._written(run)[path])
        if theirs.step == AFTER_LOOP or (had_it and mine.step > theirs.step):
            text = f"{name} was last written {_when(mine)}, and {_when(theirs)} in {UNDISTURBED}"
            return text + ". Put what decides on it, such as the best loss, into state=" * had_it
        return None

    def _written(self, run: Run) -> dict[str, list[Exported]]:
        records = [
            each for each in run.records if not isinstance(each, Exported) or each.step <= self._last_step
        ]
        return export_histories(records, run.folder)

    def _final(self, run: Run, history: History) -> dict[str, Exported | None]:
        """Return the last export into each file that counts, or None if its weights are unknown."""
        if history.trainer:
            written = self._written(run)
            root = str(run.folder)
            written = {path: each for path, each in written.items() if has_content(Path(root + path))}
        else:
            at_end = run.records[history.steps[-1].place :] if history.steps else []
            written = export_histories(at_end, run.folder)
        return {path: each[-1] if each[-1].weights else None for path, each in written.items()}

    def _is_close(self, one: Exported, other: Exported, margin: float = 1.0) -> bool:
        distance = _weights(one).distance(_weights(other))
        return not distance or (
            one.step == other.step and margin * distance <= self._tolerance * _weights(other).norm
        )


def _weights(export: Exported) -> Whole:
    assert export.weights is not None
    return whole_of([export.weights])


def _when(export: Exported) -> str:
    return "after the loop" if export.step == AFTER_LOOP else f"at step {export.step}"
