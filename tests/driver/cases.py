"""Lists the fault points that each role reaches in a job of real processes, where tests may kill it."""

from __future__ import annotations

import signal
from typing import NamedTuple

from faultinject.points import SHRINK_POINTS

from .trapped_store import MOMENTS


class Case(NamedTuple):
    """``role`` at ``position`` of its replica gets ``number`` when it is at ``point``; a store dies at
    ``moment`` of it."""

    role: str
    position: int
    point: str
    number: int = signal.SIGKILL
    moment: str = ""

    def __str__(self):
        stops = "stops at " if self.number == signal.SIGSTOP else ""
        return f"{self.role} {stops}{self.point}{' ' * bool(self.moment)}{self.moment}"


TRAINING = (
    "compute.launch compute.bucket ring.join ring.ack round.reduced round.measured apply.begin apply.done"
)
SAVING = "checkpoint.save checkpoint.saved"
# No store.put: who trains undisturbed keeps its record to itself, and writes it as a survivor.
LEADING = "store.renew store.commit store.taken store.beaten store.news leader.voted tree.begin tree.apply"
JOINING = (
    "start.connect start.warm_up start.warm hold.begin tap.ask tap.ack tap.store fetch.ask fetch.stage"
    " install.begin " + TRAINING
)
POINTS = {
    ("leader", 0): f"{LEADING} {TRAINING} {SAVING} tree.checkpoint store.checkpoint",
    ("member", 1): f"{TRAINING} {SAVING} vote.yes",
    (
        "survivor",
        0,
    ): "store.put link.lost leader.sealing leader.sealed tree.seal tree.drop round.abort round.drop"
    " compute.reuse store.close",
    ("survivor", 1): "link.lost seal.lacking round.abort round.drop compute.reuse",
    ("donor", 0): "donor.freeze donor.send donor.release tap.post",
    ("donor", 1): "donor.freeze donor.send donor.release tap.post tap.end",
    (
        "joiner",
        0,
    ): f"store.read store.register store.taken store.renew store.put store.news tree.enlist {JOINING}"
    " tree.begin tree.fetch tree.install tree.apply tree.drop leader.voted store.commit",
    ("joiner", 1): f"{JOINING} prepared order.done fetched.whole vote.yes",
}
# Points to which nobody comes in a game, and what it would take; who plays that instead.
ELSEWHERE = {
    " ".join(SHRINK_POINTS): "these jobs do not shrink; campaigns of the emulator strike there",
    "store.found": "there is no job yet that could go on",
    "store.recover store.rollback timer.grace tree.restore restore.begin restore.done restore.failed":
        "everybody who holds the newest state must die at once: test_restart.py",
    "store.suspend store.rebuild leader.bereft":
        "the store must lose what it knew: test_tell.py, test_on_tcpstore.py",
    "store.fenced exit.for_good launcher.no_lease": "two lives of a replica must run beside each other",
    "leader.refused leader.not_yet seal.whole vote.no fetched.failed fetch.refused fetch.unstage"
    " tree.stop_fetch link.refused":
        "it takes a race that a game cannot bring about at will; the emulator plays it",
    "timer.store timer.close timer.rest timer.round timer.late timer.silent timer.order timer.roll"
    " timer.chunk timer.range tree.roll_call ring.probe ring.waiting":
        "somebody must hang: the cases of SIGSTOP bring the others there",
    "ring.reconnect link.broken link.tree_reset link.transient link.spoilt link.reconnected":
        "the network must fail: test_partition.py, test_links.py",
    "checkpoint.failed": "a disk must be full: test_full_disk.py",
    "device.failed exit.restart": "who is there ends itself already",
    "operator.leave": "an operator must say so: test_tell.py",
    "launcher.start launcher.death launcher.end": "a launcher is no part of the protocol: its machine is",
}  # fmt: skip
STORED = "store.commit store.close store.put store.renew store.register store.checkpoint"
# Who catches up has a round to drop only if another death closes it.
TOGETHER = {Case("joiner", 0, "tree.drop"): Case("donor", 0, "tap.post")}
FIRST, SECOND = ("leader", "member"), ("survivor", "donor")  # by when they die in a turn (``game.Game``)


def every_death():
    """SIGKILL of each role at each point, in a fixed order."""
    for (role, position), points in POINTS.items():
        yield from (Case(role, position, point) for point in points.split())
    for point in STORED.split():
        yield from (Case("store", 0, point, moment=moment) for moment in MOMENTS)


def every_stop():
    """SIGSTOP of who trains, past the lease of its replica."""
    for role in (("leader", 0), ("member", 1)):
        yield from (Case(*role, point, signal.SIGSTOP) for point in POINTS[role].split())


def dealt(cases, joiners=2):
    """``cases`` in turns: one that trains, one that is left, the store, and some that come back."""
    yield from ([beside, case] for case, beside in TOGETHER.items() if case in cases)
    cases = [case for case in cases if case not in (*TOGETHER, *TOGETHER.values())]
    hands = [[c for c in cases if c.role in roles] for roles in (FIRST, SECOND, ("store",), ("joiner",))]
    while any(hands):
        yield [case for hand, count in zip(hands, (1, 1, 1, joiners), strict=True) for case in hand[:count]]
        hands = [hand[count:] for hand, count in zip(hands, (1, 1, 1, joiners), strict=True)]
