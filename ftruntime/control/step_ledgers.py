"""Remembers how far the data was trained after each step, so that ``fthsdp tell skip`` can do without the
ranks' logs of samples. Those lie on the nodes' own disks if the job has no shared folder."""

import operator
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.checkpoints.notes import read_note
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.ledger import SampleRange

FILE: Final = "ledgers.json"
MAX_NUMBERS: Final = 50_000  # in all ledgers, which are uploaded together
MIN_STEPS: Final = 8


class StepLedgers(msgspec.Struct):
    """Holds the ledger ``after`` each step that the job's state contains, by rising step. Older steps are
    thinned out. ``timeline`` names the run and its latest rollback."""

    after: dict[Step, tuple[int, ...]] = {}
    timeline: tuple[Lineage, Round] = ("", 0)

    def see(self, head: Head) -> None:
        """Take in the job's newest head, which may be many steps after the last one."""
        first, base = head.chain[0], head.plan.base
        timeline = first.lineage, head.rollback.round if head.rollback else 0
        if timeline != self.timeline:
            if first.lineage != self.timeline[0]:  # a later phase begins at 0, with data of its own
                last_kept = first.step or -1
            else:
                undone = (fork.step for fork in head.forks if fork.round > self.timeline[1])
                last_kept = min([head.rollback.to_step if head.rollback else first.step, *undone])
            self.after = {step: ledger for step, ledger in self.after.items() if step <= last_kept}
            self.timeline = timeline
        if base.lineage != head.end.lineage:  # during a rollback, the plan has the state that is given up
            return
        self.after[base.step] = base.ledger
        if len(self.after) > max(MIN_STEPS, MAX_NUMBERS // max(1, len(base.ledger))):
            steps = list(self.after)
            for step in steps[1 : len(steps) // 2 : 2]:
                del self.after[step]

    def copy(self) -> StepLedgers:
        return StepLedgers(self.after.copy(), self.timeline)

    def known_around(self, first: Step, last: Step) -> tuple[Step, Step] | None:
        """Return the shortest range of steps whose samples are known, and that includes the given one."""
        before = max((step for step in self.after if step < first), default=None)
        end = min((step for step in self.after if step >= last), default=None)
        return None if before is None or end is None else (before + 1, end)

    def samples(self, first: Step, last: Step) -> list[SampleRange]:
        """Return the samples of a range that is known, with those that the job has skipped within it."""
        starts = self.after[first - 1]
        counts = map(operator.sub, self.after[last], starts)
        return [
            SampleRange(stream, starts[stream], count) for stream, count in enumerate(counts) if count > 0
        ]


def read_ledgers(folder: Path) -> StepLedgers:
    """Raises OSError and ConfigError."""
    return read_note(folder / FILE, StepLedgers) or StepLedgers()
