"""Runs a script that has several Trainers in sequence. Each Trainer's loop is a *phase* (docs/train.md).

A process registers with the job only once, so it trains one phase. When it reaches the next Trainer, it
records the end of its phase and restarts. The new process runs the script from the top, as after any failure.

A Trainer whose phase is finished loads that phase's last checkpoint, and its loop yields no step. If the
previous phase has just ended, the Trainer begins its own and replaces the store's head
(``registry.take_over``). If its phase is in progress, it joins or resumes the job as usual.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from ftruntime.checkpoints import BadCheckpoint, folder_of
from ftruntime.checkpoints.catalogue import durable
from ftruntime.checkpoints.deadline import JOIN_S, within
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.phase_ends import EARLIER, END, STOPPED, PhaseEnd, earlier_ends, own_end
from ftruntime.checkpoints.runs import run_of
from ftruntime.driver.process import AGAIN
from ftruntime.health.failure_record import NEXT_PHASE, FailureRecord, write_failure
from ftruntime.health.limits import hang_seconds
from ftruntime.observe import inform, say
from ftruntime.protocol.ending import main_replica
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.train.checkpoints.restore import load_state, refuse_other_model
from ftruntime.train.membership.environment import Environment
from ftruntime.train.model.replica_collectives import at_first_rank, largest
from ftruntime.train.state.trainee import TorchTrainee

from ._object_names import edits_since
from .phase_edits import PhaseEdits

POLL_S: Final = 0.5
MAIN_IS_THROUGH: Final = "main-rank-is-through"  # an empty file: the main rank has reached the next Trainer
KEEP_PHASE: Final = "keep the Trainers of ended phases in the script as they were, and their last checkpoints"


class Phase:
    """Tracks one Trainer's phase in a script with several Trainers. ``earlier`` says where prior ones ended.

    All ranks of a replica call its methods together, unless a method says otherwise. They raise ConfigError.

    end:      the final checkpoint of this phase if the job has finished it, and otherwise None
    is_new:   whether the job has finished the previous phase and not yet begun this one
    is_main:  whether this rank exports a finished phase's model, and has yet to reach the next Trainer
    seed:     torch's seed when this process made the Trainer, and ``last_seed`` when it made the one before
    files:    the digests of the script's source
    edits:    what the script has done to the last phase's model since its loop
    rates:    the changes of rates in this and earlier phases that have ended, and so train nothing
    """

    seed = 0
    edits: PhaseEdits | None = None
    rates = ""

    def __init__(self, me: Environment, earlier: tuple[PhaseEnd, ...] = (), last_seed: int = 0) -> None:
        self.last_seed = last_seed
        self.files: dict[str, str] = {}
        self._me = me
        self.earlier = earlier
        self.end: PhaseEnd | None = None
        self.is_new = False
        self.is_main = False
        self._joins = False
        self._found_end: PhaseEnd | None = None  # if the process has stayed out of the store
        self._has_just_ended = False  # the next phase has not begun

    @property
    def number(self) -> int:
        """The number of the phase, counted from 1."""
        return len(self.earlier) + 1

    def locate(self, folder: Path | None, last: str | None, joins: bool = False, noted: int = 0) -> None:
        """Find out if the job has finished this phase (``end``) or is about to begin it (``is_new``).

        folder:  the job's current checkpoint folder, or None in a new job
        last:    the checkpoint of the newest state; "" if it is not saved, None if the store does not say
        joins:   whether other replicas are training this phase; reading the folder then has a timeout
        noted:   the phase number in the job's settings, or 0. If it is later than this phase, an unreadable
                 folder raises ConfigError
        """

        def read() -> tuple[PhaseEnd, ...]:
            try:
                return within(JOIN_S, lambda: _ends(folder, last)) if joins else _ends(folder, last)
            except OSError as error:
                if noted > self.number:  # or this Trainer would go on with the later phase's checkpoint
                    raise ConfigError(f"the ends of the job's phases cannot be read: {error}") from None
                # Such a host can still join, and the run's settings refuse another phase.
                return self.earlier if joins else ()

        self._joins = joins
        ends = at_first_rank(self._me.position, read)
        if len(ends) < len(self.earlier):
            inform(f"replica {self._me.replica} restarts, because the job is back in an earlier phase")
            raise SystemExit(AGAIN)
        if len(ends) > len(self.earlier):
            self.end = ends[len(self.earlier)]
            self._has_just_ended = folder is not None and self.end.run == folder.name
        elif ends and folder is not None:
            self.is_new = ends[-1].run == folder.name

    def record(self, folder: Path) -> None:
        """Note in the ``folder`` of a run which phases came before it."""

        def write() -> None:
            if earlier_ends(folder) != self.earlier:
                write_note(folder / EARLIER, self.earlier)

        if self.earlier and not self._joins:
            self._write(write)

    def pass_over(self, trainee: TorchTrainee) -> None:
        """Load the last checkpoint of this phase, which the job has already finished, into ``trainee``."""
        me = self._me
        end = self.end
        assert end is not None
        path = self._folder(end) / end.checkpoint
        try:
            refuse_other_model(trainee, path, KEEP_PHASE)
            run = at_first_rank(me.position, lambda: run_of(path))
            edits = edits_since(run.script if run else None, trainee, end.step)
            load_state(trainee, path, me.position, me.ranks, all_buffers=end.ranks == me.ranks, edits=edits)
        except BadCheckpoint as error:
            raise ConfigError(
                f"the end of phase {self.number} cannot be loaded ({error}): {KEEP_PHASE}"
            ) from None
        for warning in edits.warnings if me.replica == me.position == 0 else ():
            say(f"phase {self.number} has ended, and {warning}")
        through = self._folder(end) / MAIN_IS_THROUGH
        in_main_replica = me.replica == end.main % me.replicas
        if me.position == 0:
            self.is_main = in_main_replica and not through.exists()
            inform(
                f"replica {me.replica} passes over phase {self.number}, which has ended at step {end.step}"
            )
        if self._has_just_ended and not in_main_replica:
            self._await_main(through)

    def _await_main(self, through: Path) -> None:
        """Wait for the file ``through``, which the main rank creates when it reaches the next Trainer. That
        rank may export the model before it gets there, and the next phase may read the export (!)."""
        tell = say if self._me.position == 0 else lambda line: None
        who = f"replica {self._me.replica}"
        deadline_s = time.monotonic() + hang_seconds()
        if not through.exists():
            tell(f"{who} waits until the main rank of phase {self.number} has reached the next Trainer")
        while not through.exists():
            if time.monotonic() > deadline_s:
                tell(f"{who} goes on, although that rank may not have exported yet (FTHSDP_HANG_SECONDS)")
                return
            time.sleep(POLL_S)

    def stay_out(self, head: Head | None, checkpoint: Path, step: int, ranks: int) -> None:
        """Let the phase end in an earlier launch's ``checkpoint``, since this one has nothing to train."""
        name = checkpoint.name if head is None or head.stored(head.end.lineage) else ""
        self._found_end = PhaseEnd(checkpoint.parent.name, name, step, ranks, 0)

    def note_stop(self, head: Head) -> None:
        """Record that the script, not an operator, requested the stop, so later phases still run. Rank 0
        only."""
        if self._me.checkpoints is not None:
            with contextlib.suppress(OSError):  # the last checkpoint reports such a disk
                write_note(folder_of(self._me.checkpoints, head.chain[0].lineage) / STOPPED, head.until)

    def following(self, head: Head | None, edits: PhaseEdits | None = None) -> Phase:
        """Move on from this phase, when the script reaches its next Trainer.

        If the job had finished this phase before this process reached it, return the next phase. Otherwise
        raise SystemExit, because a process trains only one phase and must restart for the next. In that case
        ``head`` is the last head that rank 0 has seen.
        """
        me = self._me
        if me.checkpoints is None:
            raise ConfigError("a second Trainer needs checkpoints of the first: set FTHSDP_CHECKPOINTS")
        if me.layouts is not None:
            raise ConfigError("a script with a second Trainer cannot shrink: leave --on-gpu-loss out")
        end = self.end or self._found_end or at_first_rank(me.position, lambda: self._reached(head))
        if end is None:
            raise SystemExit(0)
        if not end.checkpoint:
            raise ConfigError(
                f"a second Trainer needs the last step of the first, and step {end.step} is not saved: "
                "remove save_last=False, or repair the folder of checkpoints"
            )
        folder = self._folder(end)
        if self.end is None:
            self._write(lambda: write_note(folder / END, end))
        if self.is_main or (self.end is None and me.replica == end.main and me.position == 0):
            with contextlib.suppress(OSError):  # at worst a later life exports again
                if edits is not None:
                    edits.note(folder)
                durable(folder / MAIN_IS_THROUGH)
        if self.end is not None:
            if edits is not None and self._has_just_ended and me.position == 0:
                edits.compare(folder)
            following = Phase(me, (*self.earlier, end), self.seed)
            following.edits, following.rates = edits, self.rates
            return following
        write_failure(FailureRecord(end.step, NEXT_PHASE, f"it begins phase {self.number + 1}"))
        largest(0)  # a barrier: the launcher ends all ranks when the first one exits
        if me.position == 0:
            inform(f"replica {me.replica} restarts to begin phase {self.number + 1}")
        raise SystemExit(AGAIN)

    def _reached(self, head: Head | None) -> PhaseEnd | None:
        """Return the final checkpoint and step of this phase, according to its last ``head``. Return None if
        an operator has stopped the job before the phase was complete."""
        me = self._me
        assert head is not None and me.checkpoints is not None
        folder = folder_of(me.checkpoints, head.chain[0].lineage)
        step = head.end.step
        with _on_disk():
            if step == head.until != head.goal and read_note(folder / STOPPED, int) != step:
                inform(f"replica {me.replica} ends in phase {self.number}, because the job was told to stop")
                return None
        return PhaseEnd(folder.name, head.stored(head.end.lineage), step, me.ranks, main_replica(head))

    def _folder(self, end: PhaseEnd) -> Path:
        assert self._me.checkpoints is not None
        return self._me.checkpoints / end.run

    def _write(self, write: Callable[[], object]) -> None:
        with _on_disk():
            at_first_rank(self._me.position, write)


def _ends(folder: Path | None, last: str | None) -> tuple[PhaseEnd, ...]:
    """Return the final checkpoint of each finished phase, as recorded in ``folder``.

    The phase that wrote ``folder`` counts as finished only if its final checkpoint is still the job's newest
    (``last``), or if ``last`` is None. After a rollback, for example, the newest is a different one.
    """
    if folder is None:
        return ()
    own = own_end(folder)
    return (*earlier_ends(folder), *([own] if own and last in (None, own.checkpoint) else []))


@contextlib.contextmanager
def _on_disk() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"the job cannot note the end of its phase: {error}") from None
