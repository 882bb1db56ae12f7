"""Tells failures that the job gets past from those that stop it, whatever their kind. It does no I/O.

A failure is *open* until the job commits a later step, and has trained the samples that the replica was
working on. After a rollback, that step must be higher than any before.

    open failures                                              what follows
    ---------------------------------------------------------  --------------------------------------------
    ``tries`` of one replica                                   that replica is given up
    the same, and a second replica keeps failing on those      the job ends
    samples, or most replicas at that step
    ``tries`` in a hook of one replica, and one in another's   the job ends
    most replicas at one step                                  no host is blamed
    ``tries`` at a replica's start, for ``patience_s``         the job ends if it cannot train without it
    ``tries`` starts in a row, once the job has finished       that replica is given up

The step of a hook's error is kept, so each start gets further although the error lasts. Such a failure is
open until the replica has had no other for ``patience_s``.

A script without a Trainer gets past its failures with a higher optimizer step, or a newer checkpoint.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from ftruntime.health.failure_record import DATA_DIFFERS, REFUSALS, FailureRecord
from ftruntime.health.step_count import StepCount
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId, Replica, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan

MOST_OPEN: Final = 4096  # older failures are forgotten


@dataclass(eq=False)
class OpenFailure:
    """A failure of ``replica`` that the job has not got past yet.

    step:       the job must commit a later step than this
    samples:    the untrained samples that the replica was working on
    at_start:   it had not joined the job, as in any outage of a file server, so it is never given up for this
    untrained:  it had joined, but not trained. Only its own next step closes the failure
    is_common:  the cause has reached most replicas, or has ended the job
    is_free:    it uses up no retry
    """

    replica: Replica
    time_s: float
    message: str
    step: Step
    samples: tuple[SampleRange, ...]
    at_start: bool
    untrained: bool
    is_common: bool = False
    is_free: bool = False

    def shares_samples(self, other: OpenFailure) -> bool:
        return any(
            a.stream == b.stream and a.start < b.start + b.count and b.start < a.start + a.count
            for a in self.samples
            for b in other.samples
        )


class JobProgress:
    """Follows a job's head, and counts its open failures. With ``tries`` 0 nothing is ever given up.

    highest, highest_s:  the highest committed step, and when it was first seen
    fatal:               why the job cannot go on, once that is known
    samples:             those on which a replica was last given up, while skipping them may help
    has_different_data:  whether the replicas have found at their start that their data differs
    """

    def __init__(self, tries: int, patience_s: float) -> None:
        self._tries = tries
        self._failed_starts = Counter[Replica]()  # in a row
        self._patience_s = patience_s
        self._hook_errors: dict[Replica, tuple[int, float]] = {}  # how many are open, and the last time
        self._head: Head | None = None
        self._plans: dict[Replica, Plan] = {}  # the last one in which each replica trained
        self._down: dict[Replica, OpenFailure] = {}  # the replicas that have not trained since a failure
        self.open: list[OpenFailure] = []
        self._furthest = 0.0, 0  # the checkpoint and step of a script without a Trainer
        self.highest = 0
        self.highest_s = 0.0
        self.fatal = ""
        self.has_different_data = False
        self.samples: tuple[SampleRange, ...] = ()

    @property
    def step(self) -> Step:
        return 0 if self._head is None else self._head.end.step

    def see(self, head: Head, now: float) -> None:
        """Take in the job's newest head, and close the failures that it has got past."""
        before, self._head = self._head, head
        is_new = before is None or before.chain[0] != head.chain[0] or head.sent_back
        if is_new or head.end.step > self.highest:
            self.highest, self.highest_s = head.end.step, now
        if before is None or is_new or before.steering.skips != head.steering.skips:
            self.open = []
            self._plans = {}
            self._down = {}
        elif head.end.step < before.end.step:
            # Replicas that die a few steps apart have caused the rollback together.
            self.open += [failure for failure in self._down.values() if failure not in self.open]
            for failure in self.open:
                failure.step = self.highest
        elif head.end.step > before.end.step:
            trained = {member.replica for member in head.end.contributors}
            self._down = {replica: one for replica, one in self._down.items() if replica not in trained}
            for failure in self.open:
                failure.untrained &= failure.replica not in trained
                failure.samples = _untrained(head, failure.samples)
            self.open = [f for f in self.open if f.step >= head.end.step or f.samples or f.untrained]
            self.samples = _untrained(head, self.samples)
        self._plans |= {member.replica: head.plan for member in head.plan.contributors}

    def see_steps(self, count: StepCount) -> None:
        """Take in a step of a script without a Trainer, and close the failures that it has got past."""
        self.open = [failure for failure in self.open if not failure.at_start]
        if (count.loaded_at, count.step) > self._furthest:
            self._furthest = count.loaded_at, count.step
            self.open = []
        self.highest = count.step

    def ended(self, member: MemberId, record: FailureRecord | None) -> None:
        """Take in the end of ``member``, whether or not it is then counted as a failure."""
        if member.incarnation:
            del self._failed_starts[member.replica]
        if record is not None and record.kind == DATA_DIFFERS:
            self.has_different_data = True
            self.fatal = "the replicas have different data"

    def failed(
        self,
        member: MemberId,
        reason: str,
        record: FailureRecord | None,
        now: float,
        among: int,
        is_free: bool = False,
        for_good: bool = False,
    ) -> str:
        """Count a failure of ``member``, one of ``among`` replicas that have hosts. Return why it must not be
        restarted again, or "" to restart it. ``for_good`` is as in ``Failure``."""
        head, replica = self._head, member.replica
        plan = self._plans.get(replica)
        is_over = head is not None and head.finished
        samples = (
            _untrained(head, plan.ranges_of(member)) if head and plan and member in plan.contributors else ()
        )
        is_refused = for_good or (record is not None and record.kind in REFUSALS)
        if is_refused:  # no samples are its cause, whatever an earlier failure was training
            samples = self.samples = ()
        at_start = not ((head and member.incarnation) or record or is_over)
        untrained = record is not None and record.step == 0
        new = OpenFailure(
            replica, now, record.message if record else reason, self.step, samples, at_start, untrained
        )
        self.open = [*self.open[-MOST_OPEN:], new]
        self._down[replica] = new
        new.is_free = is_free
        at_step = [failure for failure in self.open if failure.step >= self.step]
        if len({failure.replica for failure in at_step}) > max(1, among / 2):
            for failure in at_step:
                failure.is_common = True
        self._failed_starts[replica] += not member.incarnation
        if self.misses_the_end(replica):
            return f"out of retries after {self._failed_starts[replica]} starts in a row: {reason}"
        if record is not None and record.is_hook and self._is_lasting_hook_error(replica, now):
            return f"out of retries after {self._tries} starts whose hook failed: {new.message}"
        own = [one for one in self.open if one.replica == replica and not (one.at_start or one.is_free)]
        if at_start or is_free or not 0 < self._tries <= len(own):
            return ""
        if record is None and len(own) == 1:  # one kill shows no loop, even with a single try
            return ""
        if not is_refused:
            self.samples = next((f.samples for f in reversed([*at_step, *own]) if f.samples), ())
        on_samples = list(filter(new.shares_samples, self.open))
        if not is_over and (self._repeating(on_samples) > 1 or self._repeating(at_step) > among / 2):
            self.fatal = f"its replicas keep failing, and it has reached step {self.highest}"
            for failure in (*at_step, *on_samples):
                failure.is_common = True
        step = record.step if record else self.step
        where = f"at step {step}"
        if own[0].step < new.step:
            where = "on the same samples" if new.samples else "before they had trained"
        return f"out of retries after {self._tries} starts that failed {where}: {new.message}"

    def _is_lasting_hook_error(self, replica: Replica, now: float) -> bool:
        recent = {one: seen for one, seen in self._hook_errors.items() if now - seen[1] < self._patience_s}
        count = 1 + recent.get(replica, (0, now))[0]
        self._hook_errors = recent | {replica: (count, now)}
        if not 0 < self._tries <= count:
            return False
        if len(self._hook_errors) > 1:
            self.fatal = f"the hooks of its replicas keep failing, and it has reached step {self.highest}"
        return True

    def failed_alone(self, reason: str, now: float) -> str:
        """Count a failure of a script without a Trainer after a step, and return as ``failed`` does."""
        step = self._furthest[1]
        new = OpenFailure(0, now, reason, step, (), at_start=False, untrained=False)
        self.open = [*self.open[-MOST_OPEN:], new]
        if not 0 < self._tries <= len(self.open):
            return ""
        return f"out of retries after {len(self.open)} starts that did not get past step {step}: {reason}"

    def misses_the_end(self, replica: Replica) -> bool:
        """Whether a finished job should stop waiting for a replica that fails at every start. While the job
        trains, such a replica is always restarted, because the cause may be an outage."""
        is_over = self._head is not None and self._head.finished
        return is_over and 0 < self._tries <= self._failed_starts[replica]

    def _repeating(self, failures: list[OpenFailure]) -> int:
        """Count the replicas that have more of ``failures`` than chance explains."""
        counts = Counter(failure.replica for failure in failures if not failure.at_start)
        return sum(count >= min(2, self._tries - 1) for count in counts.values())

    def cannot_start(self, replica: Replica) -> bool:
        """Whether ``replica`` has failed at every start for a long time, in which no step was committed."""
        own = [failure for failure in self.open if failure.replica == replica and failure.at_start]
        return 0 < self._tries <= len(own) and own[-1].time_s - own[0].time_s > self._patience_s

    def crash_loop(self, now: float) -> str:
        """Describe the failures that keep the job from a new highest step, or return "" if none repeat."""
        blocking = [failure for failure in self.open if failure.step >= self.highest]
        counts = Counter(failure.replica for failure in blocking)
        is_everywhere = len(counts) > 1 or self._head is None or len(self._head.incarnations) == 1
        if not is_everywhere or max(counts.values(), default=0) < 2:
            return ""
        since = f" in the {now - self.highest_s:.0f} s since step {self.highest}" if self._head else ""
        return f"crash loop: {len(blocking)} failures{since}; the last: {blocking[-1].message}"

    def forget(self, replica: Replica) -> None:
        self.open = [failure for failure in self.open if failure.replica != replica]
        del self._failed_starts[replica]
        self._hook_errors.pop(replica, None)


def _untrained(head: Head, ranges: tuple[SampleRange, ...]) -> tuple[SampleRange, ...]:
    return tuple(one for one in ranges if head.plan.base.ledger[one.stream] <= one.start)
