"""Notes where the phases of a script have ended, beside the job's checkpoints (docs/train.md).

A script with several Trainers has a *phase* for each, and each phase has runs of its own (``runs.py``).

    checkpoints/ROOT/earlier-phases.json   the ends of the phases before the one that this run belongs to
    checkpoints/ROOT/phase-end.json        the end of this run's phase, once a replica has gone on to the next
"""

from pathlib import Path
from typing import Final

import msgspec

from .notes import read_note

EARLIER: Final = "earlier-phases.json"
END: Final = "phase-end.json"
STOPPED: Final = "stopped-by-script.json"  # the step after which the script has stopped the run


class PhaseEnd(msgspec.Struct, frozen=True):
    """Identifies the final checkpoint of a phase, the part of a script that one Trainer runs. The checkpoint
    is named ``checkpoint``, lies in the folder ``run``, and contains ``step`` updates.

    ranks:  the number of ranks in the replica that wrote it
    main:   the replica that has the phase's main rank
    """

    run: str
    checkpoint: str
    step: int
    ranks: int
    main: int


def earlier_ends(folder: Path) -> tuple[PhaseEnd, ...]:
    """Return the final checkpoint of each Trainer that the script ran before the run in ``folder``. Raises
    OSError and ConfigError."""
    return read_note(folder / EARLIER, tuple[PhaseEnd, ...]) or ()


def own_end(folder: Path) -> PhaseEnd | None:
    """Return the final checkpoint of the run in ``folder`` if the script has moved on to its next Trainer, or
    else None. Raises OSError and ConfigError."""
    return read_note(folder / END, PhaseEnd)
