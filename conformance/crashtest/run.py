"""What is known about one run of a tested job, and about each of its submissions."""

import shutil
from dataclasses import dataclass, field
from pathlib import Path
from types import UnionType
from typing import Final

from emulator.dry_run.scratch.setup import Notes

from .log import TestFault
from .records import Record

OUTPUT: Final = "output.txt"


@dataclass
class Submission:
    """Records one start of the job's command (a *submission*): how it began, ran and ended.

    struck:    the faults that were injected during the submission
    cut:       the test ended the job because it had trained all the steps under test
    stalled:   the test ended the job because nothing had happened for too long
    damaged:   a checkpoint was damaged before the submission began
    doubtful:  the first step whose Trainer checkpoint may be unusable after damage or a move; 0 for none
    new_store: the job's folder had no store when it began, so it cannot know of earlier, unsaved steps
    stopped:   an operator has told the job to stop, during this submission or in vain during the last
    stop_due:  another fault ended it before the step of that stop, so the order stands in its store
    hasty:     after a preemption notice, it exited in less than half of the grace period
    sent_back: the step to which an operator has sent the job back, while it ran or after its exit
    skipped:   the step whose samples an operator has ordered to be skipped
    seconds:   how long it ran
    checks:    an error message for each check by the simulated operator, or "" if it passed
    """

    status: int = 0
    struck: list[TestFault] = field(default_factory=list)
    cut: bool = False
    stalled: bool = False
    damaged: bool = False
    doubtful: int = 0
    new_store: bool = False
    stopped: bool = False
    hasty: bool = False
    sent_back: int | None = None
    skipped: int | None = None
    checks: list[str] = field(default_factory=list)
    stop_due: bool = False
    seconds: float = 0.0

    def has(self, kinds: type | UnionType) -> bool:
        return any(isinstance(fault, kinds) for fault in self.struck)


@dataclass
class Run:
    """One run of a job from its first submission to its end, with all that its probes recorded."""

    folder: Path
    faults: tuple[TestFault, ...]
    submissions: list[Submission] = field(default_factory=list)
    records: list[Record] = field(default_factory=list)
    notes: Notes = field(default_factory=Notes)
    last_checkpoint: int = 0  # the step of the newest one that a launched job has left in its folder
    idle: frozenset[int] = frozenset()  # the indices of the faults that never struck, or never acted

    @property
    def output(self) -> Path:
        return self.folder / OUTPUT

    def has_acted(self, kinds: type | UnionType = object) -> bool:
        return any(
            isinstance(fault, kinds) for index, fault in enumerate(self.faults) if index not in self.idle
        )

    @property
    def has_skipped(self) -> bool:
        return any(each.skipped is not None for each in self.submissions)

    def discard(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
