"""Invariant 16, same_program: no round has contributors that run different programs.

An injected fault can start a replica with a different training script. The replica then logs a fault entry
with its incarnation when it registers. Such replicas may train with each other, as when a whole job starts
again with an edited script.
"""

from .entries import Entry, Member
from .invariant import Invariant
from .world import HeadView, World


class SameProgram(Invariant):
    name = "same_program"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.others: set[Member] = set()  # the lives that run another program

    def on_fault(self, e: Entry) -> None:
        fault = e[2]
        if fault.get("kind") == "other_program" and "incarnation" in fault:
            self.others.add((fault["replica"], fault["incarnation"]))

    def on_head(self, e: Entry, head: HeadView) -> None:
        book = head.opens
        if not self.others or book is None or book.kind != "train":
            return
        self.checked += 1
        strangers = tuple(member for member in book.contributors if member in self.others)
        if 0 < len(strangers) < len(book.contributors):
            replica, incarnation = strangers[0]
            message = f"round {book.round} sums the gradients of {replica}.{incarnation}, of another program"
            self.fail(message, e, round=book.round, members=strangers)
