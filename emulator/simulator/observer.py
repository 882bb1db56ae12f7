"""Follows one job by what its scripts hold and what its disk shows, and not by the runtime's journals."""

import json
import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from . import plain_loops
from .account import Account
from .cluster import Rank
from .history import History
from .plain_loops import Weights
from .system.console import console
from .system.disk import File, Folder, disk
from .system.kernel import kernel

STREAM_SAMPLES: Final = 100_000  # the driver script numbers a sample by its stream and its place there
TOLERANCE: Final = 1e-4
SEAL_S: Final = 0.5
CHECKPOINT: Final = re.compile(r"(.*/step-(\d+)-[\w-]+)(/rank-\d+\.shard|/recorded\.json|/files\.json)?")

Report = Callable[[str, str], object]  # takes the label and the detail of a finding


@dataclass(eq=False)
class State:
    """Weights that a script has held, with the plain loop's, and the samples of each step before."""

    expected: Weights
    batches: tuple[tuple[int, ...], ...] = ()

    @property
    def step(self) -> int:
        return len(self.batches)

    @property
    def samples(self) -> Counter[int]:
        return Counter(sample for batch in self.batches for sample in batch)


@dataclass(eq=False)
class Save:
    """A checkpoint with all its data. From its seal on, it ``counts`` until a rollback or a fault."""

    path: str
    step: int
    ranks: int
    whole_s: float
    was_promised: bool = False
    counts: bool = False
    is_forgotten: bool = False  # by ``fthsdp tell forget``
    backup: dict[str, File] = field(default_factory=dict)  # of the files that faults have damaged

    @property
    def files(self) -> str:
        """The folder of its data, which in an object store a pointer names."""
        if isinstance(pointer := disk.find(f"{self.path}/files.json"), File):
            return f"{self.path.rpartition('/')[0]}/{json.loads(pointer.content)['folder']}"
        return self.path

    @property
    def exists(self) -> bool:
        return sum(path.endswith((".shard", ".distcp")) for path, _ in disk.walk(self.files)) >= self.ranks

    @property
    def awaits_seal(self) -> bool:
        """Whether these are raw shards without a seal, so new that their writer may not have synced one."""
        has_shards = disk.find(f"{self.path}/rank-00000.shard") is not None
        is_sealed = disk.find(f"{self.path}/recorded.json") is not None
        return has_shards and not is_sealed and kernel.now < self.whole_s + SEAL_S


class Observer:
    """Judges the states and the rollbacks of one experiment.

    newest:         the newest state since the last rollback, which the job reached at ``progress_s``
    ordered:        the steps to which an operator has sent the job back
    skipped:        the samples that an operator has told it to skip
    must_begin_at:  the step to which an operator has sent it while it did not run
    refused_s:      when the storage last answered a call with an error
    """

    def __init__(self, history: History, experiment: int, account: Account, report: Report) -> None:
        self._history = history
        self.account = account
        self._report = report
        if history.script == "driver":
            self._states = {(0, w.tobytes()): State(w) for w in map(plain_loops.first_shard, range(4))}
        else:
            first = plain_loops.first_model(history.samples, experiment)
            self._states = {(0, first[: len(first) // 2].tobytes()): State(first)}
        self.newest = next(iter(self._states.values()))
        self.highest_step = 0
        self.progress_s = kernel.now
        self.saves: list[Save] = []
        self.ordered: list[int] = []
        self.being_ordered: list[int] = []  # the steps of the commands that have not exited yet
        self.skipped: set[int] = set()
        self.rollbacks: list[tuple[float, int]] = []  # when, and to which step
        self.stored_rollback_s = 0.0  # the store has a rollback before any script continues from it
        self.must_begin_at: int | None = None
        self.refused_s = 0.0
        self._numbers: dict[tuple[int, ...], bytes] = {}
        self._ranks: list[Rank] = []

    @property
    def saved_step(self) -> int:
        return max((save.step for save in self.saves if save.counts), default=0)

    @property
    def usable_step(self) -> int:
        """Like ``saved_step``, but without the checkpoints that the job has withdrawn."""
        usable = (save for save in self.saves if save.counts and not self._is_given_up(save))
        return max((save.step for save in usable), default=0)

    @property
    def rolled_back_s(self) -> float:
        return self.rollbacks[-1][0] if self.rollbacks else 0.0

    @property
    def has_trained_all(self) -> bool:
        has_end = self._history.script == "trainer" and not self._history.has_stream
        return has_end and not self.missing_samples(self.newest, is_end_of_data=True)

    def known_weights(self) -> list[bytes]:
        return [weights for _, weights in self._states]

    def started(self, rank: Rank) -> None:
        rank.step = self.newest.step
        self._ranks.append(rank)

    def take_back(self, step: int) -> None:
        """Note that one order to go back to ``step`` is refused or carried out."""
        if step in self.ordered:
            self.ordered.remove(step)

    def rollback_stored(self, step: int, is_ordered: bool) -> None:
        self.stored_rollback_s = kernel.now
        if is_ordered and step in self.being_ordered and step not in self.ordered:
            self.ordered.append(step)  # a fault's rollback to that step has come before the order

    def holds(self, rank: Rank, step: int, weights: Weights) -> State | None:
        """Judge the weights with which a script begins ``step``, or leaves its loop."""
        if (state := self._states.get((step, weights.tobytes()))) is None:
            self._report("weights", f"{rank.process.name} has weights that this job never had at step {step}")
            return None
        if step < rank.step:
            self._rolled_back(rank, state)
        rank.step, rank.step_at_s, rank.has_trained = step, kernel.now, True
        return state

    def updated(self, rank: Rank, step: int, before: Weights, samples: Sequence[int], after: Weights) -> None:
        """Compare an update with that of the plain loop, and count its samples."""
        if (base := self._states.get((step - 1, before.tobytes()))) is None:
            self._report("weights", f"{rank.process.name} updates weights that this job never had")
            return
        if (state := self._states.get((step, after.tobytes()))) is None:
            state = State(self._after(base, samples), (*base.batches, tuple(samples)))
            self._states[step, after.tobytes()] = state
            if state.step == self.newest.step and state.batches != self.newest.batches:
                self.newest = state  # no script has lived to see the rollback before it
            if not np.abs(after - state.expected[: len(after)]).max() < TOLERANCE:
                self._report("weights", f"step {state.step} of {rank.process.name} is not the plain loop's")
            if max(state.samples.values(), default=0) > self._history.epochs:
                self._report("samples", f"step {state.step} trains {sorted(samples)}, some once too often")
        if skipped := self.skipped.intersection(samples):
            self._report("samples", f"step {state.step} trains {sorted(skipped)}, which were skipped")
        if state.step > self.newest.step:
            console.add(rank.process.name, f"[reaches step {state.step}]")
            self.newest, self.highest_step = state, max(self.highest_step, state.step)
        self.progress_s = kernel.now

    def drew(self, rank: Rank, microbatch: tuple[int, ...], numbers: bytes) -> None:
        """Judge the random numbers of a microbatch, which is named by its launch, step and samples."""
        if self._numbers.setdefault(microbatch, numbers) != numbers and self._history.epochs == 1:
            self._report("weights", f"{rank.process.name} repeats a microbatch with other random numbers")
        for other, same in self._numbers.items():
            if same == numbers and other[0] == microbatch[0] and {*other[2:]}.isdisjoint(microbatch[2:]):
                self._report("weights", f"{rank.process.name} draws the random numbers of other samples")

    def _after(self, base: State, samples: Sequence[int]) -> Weights:
        if self._history.script == "driver":
            return plain_loops.shard_after(base.expected, samples)
        if "scaler" in self._history.habits and plain_loops.overflows(
            samples, plain_loops.scale_after(base.batches)
        ):
            return plain_loops.marked(base.expected, samples)
        factor = plain_loops.schedule(base.step) if "scheduler" in self._history.habits else 1.0
        return plain_loops.model_after(base.expected, samples, factor)

    def missing_samples(self, state: State, is_end_of_data: bool) -> list[int]:
        """Return the samples that ``state`` has passed and not trained, although nobody skipped them."""
        history = self._history
        passed = {sample for sample, times in state.samples.items() if times == history.epochs} | self.skipped
        if history.script == "driver":
            return sorted({sample - 1 for sample in state.samples if sample % STREAM_SAMPLES} - passed)
        if history.has_stream:
            # Each replica reads its share in order, so no row is left behind the last steps of a whole job.
            last = () if self.account.charges else state.batches[-3:]
            return sorted(set(range(min((min(batch) for batch in last if batch), default=0))) - passed)
        return sorted(set(range(history.samples)) - passed) if is_end_of_data else []

    def renamed(self, path: str, ranks: int) -> None:
        """Note a checkpoint if the new name ``path`` makes it whole.

        A Trainer renames its folder. Raw shards have a seal as their last file, but they count without it if
        nothing has kept their writer from adding one.
        """
        if (found := CHECKPOINT.fullmatch(path)) is None:
            return
        save = Save(found[1], int(found[2]), ranks if self._history.script == "driver" else 1, kernel.now)
        folder = disk.find(save.path)
        writer = next((rank for rank in self._ranks if rank.process is kernel.process), None)
        if writer is None or not isinstance(folder, Folder) or not save.exists:
            return
        begun_s = min(folder.created_s, writer.step_at_s) - self._history.save_s  # it may have been queued

        def add(is_promised: bool) -> None:
            same = (one for one in self.saves if one.path == save.path and one.whole_s >= folder.created_s)
            if (known := next(same, save)) not in self.saves:
                console.add(writer.process.name, f"[has written {save.path}]")
                self.saves.append(save)
            if is_promised and not known.was_promised:
                known.was_promised = True
                known.counts = not any(at_s > begun_s and step < save.step for at_s, step in self.rollbacks)

        def promise_if_undisturbed() -> None:
            account = self.account
            add(
                not (
                    writer.process.status
                    or account.may_fail(writer.replica, writer.started_s)
                    or account.unsaveable_s
                    or self.refused_s >= save.whole_s
                )
            )

        has_seal = any(name in folder.entries for name in ("prepared.json", "recorded.json"))
        is_seal_refused = not has_seal and self.refused_s >= folder.created_s
        add(is_promised=not (path.endswith((".shard", "/files.json")) or is_seal_refused))
        kernel.after(SEAL_S, promise_if_undisturbed)

    def damaged(self, newest: Save) -> None:
        """Note that ``newest`` is lost. Checkpoints that it has made obsolete cannot take its place."""
        kept = self._history.settings.get("checkpoints_kept", 3)
        listed = (save for save in self.saves if save.counts or (save.backup and not save.is_forgotten))
        steps = sorted({save.step for save in listed})[-kept:]
        for save in self.saves:
            save.counts &= save.path != newest.path and (save.step in steps or "-milestone" in save.path)

    def _rolled_back(self, rank: Rank, state: State) -> None:
        went = f"{rank.process.name} continues from step {state.step}"
        console.add(rank.process.name, f"[continues from step {state.step}, after {rank.step}]")
        cut_off = [save for save in self.saves if save.counts and save.step > state.step]
        if not any(step <= state.step for step in self.ordered):
            # A save that has ended since this rank was last heard may have come after the decision.
            earlier = (save for save in cut_off if save.whole_s < rank.step_at_s)
            last = (
                save for save in self.saves if save.step == rank.step and save.whole_s > self.rolled_back_s
            )
            is_withdrawn = any(self._is_given_up(save) for save in last)
            if lost := [save for save in earlier if not self._is_given_up(save)]:
                self._report("lost save", f"{went}, although {lost[-1].path} was written whole")
            elif not (cut_off or is_withdrawn or self.account.may_lose_steps()):
                self._report("lost steps", f"{went}, although a replica could keep or save step {rank.step}")
        self.take_back(state.step)
        for save in cut_off:
            save.counts = False
        for other in self._ranks:
            other.step = min(other.step, state.step)
        self.newest = state
        self.rollbacks.append((kernel.now, state.step))

    def _is_given_up(self, save: Save) -> bool:
        """Return whether ``save`` was made after an error, and a later one has replaced it, or the script has
        failed from it again. The job must announce the latter."""
        name = save.path.rpartition("/")[2]
        is_replaced = any(one.step > save.step and one.whole_s > save.whole_s for one in self.saves)
        has_failed = any(rank.has_raised and rank.step_at_s > save.whole_s for rank in self._ranks)
        is_announced = any(name in line.text and "again" in line.text for line in console.lines)
        return name.endswith("-candidate") and (is_replaced or (has_failed and is_announced))
