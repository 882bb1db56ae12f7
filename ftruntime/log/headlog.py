"""Event log entries derived from heads: registrations, outcomes of rounds, and plans."""

from collections.abc import Iterable

from ftruntime.protocol.head import Fate, Head, Rollback, Status, descends
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.plan import Kind, Plan
from ftruntime.protocol.record import Record
from ftruntime.protocol.skips import ahead

Fields = list[object]


class HeadLog:
    """Turns the heads that a store accepts into log entries. If the store has lost data, the rebuilt head is
    compared with the newest head that was logged, so that nothing is logged twice."""

    def __init__(self, lists_checkpoints: bool = False) -> None:
        self._lists_checkpoints = lists_checkpoints  # whether each change of that list gets an entry
        self._last: Head | None = None  # the newest that was logged
        self._final = False  # whether that was the end of the job
        self._lives: dict[int, tuple[int, str]] = {}  # the last life of each replica that was logged

    def entries(self, before: Head | None, after: Head, live: Iterable[Record], now: float) -> list[Fields]:
        """Return the log entries for the new head ``after``. ``live`` has the records of leased members."""
        last = self._last
        found = self._registered(after, now)
        if last is not None and (after.known < last.known or not descends(after, last)):
            return found  # a head of a reverted store, which members that saw a newer one ignore
        if last is not None and (after.epoch > last.epoch or before is None):
            before = last
        self._last = after
        changed = before is None or after.round != before.round or after.end != before.end
        head = [_head(before, after, live, now)] if changed else []
        if self._lists_checkpoints and after.checkpoints != (() if before is None else before.checkpoints):
            by = _member(after.by) if after.by else None
            head.append(["listed", now, [checkpoint.step for checkpoint in after.checkpoints], by])
        ended = self._ended(after, now)
        return found + (head + ended if after.finished else ended + head)

    def _ended(self, after: Head, now: float) -> list[Fields]:
        """Return a "final" entry if the head ``after`` ends the job, or "goes_on" if it resumes it."""
        was, self._final = self._final, after.finished
        if after.finished and not was:
            return [["final", now, after.end.step, after.end.lineage]]
        return [["goes_on", now, after.until]] if was and not after.finished else []

    def _registered(self, after: Head, now: float) -> list[Fields]:
        """Return entries for new incarnations. Registering again after the store lost data adds none."""
        found: list[Fields] = []
        for replica, life in enumerate(after.incarnations):
            known = self._lives.get(replica, (0, ""))
            if life[0] >= known[0] and life != known:
                self._lives[replica] = life
                found.append(["register", now, replica, life[0]])
        return found


def _head(before: Head | None, after: Head, live: Iterable[Record], now: float) -> Fields:
    running = after.status is Status.RUNNING
    rolled = after.rollback if before is not None and after.rollback != before.rollback else None
    return [
        "head",
        now,
        after.version,
        after.epoch,
        after.round,
        "running" if running else "recovering",
        _member(after.by) if after.by else None,
        _closed(before, after),
        _plan(after.plan) | _skips(after) if running else None,
        _rollback(rolled, live) | ({"ordered": True} if after.sent_back else {}) if rolled else None,
    ]


def _closed(before: Head | None, after: Head) -> dict[str, object] | None:
    if before is None or after.round <= before.round:
        return None
    committed = after.fate(before.round) is Fate.COMMITTED
    end = after.commit_of(before.round) or after.end
    return {
        "round": before.round,
        "outcome": "committed" if committed else "closed",
        "step_after": end.step,
        "lineage_after": end.lineage,
    }


def _plan(plan: Plan) -> dict[str, object]:
    return {
        "kind": "train" if plan.kind is Kind.TRAIN else "catch_up",
        "base_step": plan.base.step,
        "base_lineage": plan.base.lineage,
        "base_ledger": list(plan.base.ledger),
        "contributors": [_member(m) for m in plan.contributors],
        "ranges": [[[r.stream, r.start, r.count] for r in owned] for owned in plan.ranges],
        "catchers": [
            [*_member(c.member), c.fetch.step if c.fetch else -1, [d.replica for d in c.donors]]
            for c in plan.catchers
        ],
        "divisor": plan.divisor,
        "lr_factor": plan.lr_factor,
        "reason": plan.reason,
    }


def _skips(head: Head) -> dict[str, object]:
    """Return ``{"skips": ranges}`` with the future samples that an operator wants skipped, or {} if none."""
    skips = ahead(head.plan.base.ledger, head.steering.skips)
    return {"skips": [[r.stream, r.start, r.count] for r in skips]} if skips else {}


def _rollback(rollback: Rollback, live: Iterable[Record]) -> dict[str, object]:
    source = rollback.source if rollback.source in ("live", "initial") else "checkpoint"
    return {
        "to_step": rollback.to_step,
        "to_lineage": rollback.to_lineage,
        "lost_steps": rollback.from_step - rollback.to_step,
        "from_step": rollback.from_step,
        "live": [[*_member(r.member), r.held.step, r.held.lineage] for r in live],
        "source": source,
    }


def _member(member: MemberId) -> list[int]:
    return [member.replica, member.incarnation]
