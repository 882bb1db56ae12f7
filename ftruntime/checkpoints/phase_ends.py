"""Notes where the phases of a script have ended, beside the job's checkpoints (docs/train.md).

A script with several Trainers has a *phase* for each, and each phase has runs of its own (``runs.py``).

    checkpoints/ROOT/earlier-phases.json   the ends of the phases before the one that this run belongs to
    checkpoints/ROOT/phase-end.json        the end of this run's phase, once a replica has gone on to the next
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from .notes import read_note, write_note

EARLIER: Final = "earlier-phases.json"
END: Final = "phase-end.json"


class PhaseEnd(msgspec.Struct, frozen=True):
    """The last state of a phase: the ``checkpoint`` in the folder ``run``, which has ``step`` updates.

    ranks:  of a replica that wrote it
    main:   the replica that has the phase's main rank
    """

    run: str
    checkpoint: str
    step: int
    ranks: int
    main: int


def earlier_ends(folder: Path) -> tuple[PhaseEnd, ...]:
    """Return the ends of the phases before that of the run in ``folder``. Raises OSError and ConfigError."""
    return read_note(folder / EARLIER, tuple[PhaseEnd, ...]) or ()


def write_earlier_ends(folder: Path, ends: tuple[PhaseEnd, ...]) -> None:
    """Store the ``ends`` of all earlier phases in the ``folder`` of a run. Raises OSError."""
    write_note(folder / EARLIER, ends)


def own_end(folder: Path) -> PhaseEnd | None:
    """Return where the run in ``folder`` has ended its phase, or None. Raises OSError and ConfigError."""
    return read_note(folder / END, PhaseEnd)


def write_end(folder: Path, end: PhaseEnd) -> None:
    """Record in the ``folder`` of a run that its phase has ended at ``end``. Raises OSError."""
    write_note(folder / END, end)
