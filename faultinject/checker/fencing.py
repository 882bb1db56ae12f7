"""Invariant 9, fencing: an incarnation of a replica has no effect once a later one has registered.

Once the head has accepted a new life of a replica, the earlier lives of that replica change no head. No new
plan lists them as contributors or catchers. Incarnations only grow. The member that makes a commit is a
contributor of the committed plan. The store refuses a write only to a life that has a successor; that life
then exits, is not restarted, and logs nothing more. A round that was planned before the successor registered
may still commit with the old life's gradients in its sum, because they belong to that plan.
"""

from .entries import Entry, Member
from .invariant import Invariant
from .readable import member
from .world import HeadView, World


class Fencing(Invariant):
    name = "fencing"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._latest = [0] * world.config.replicas

    def on_register(self, e: Entry) -> None:
        replica, incarnation = e[2], e[3]
        self.checked += 1
        if incarnation <= self._latest[replica]:
            message = f"{replica}.{incarnation} is registered after {replica}.{self._latest[replica]}"
            self.fail(message, e)
        self._latest[replica] = max(incarnation, self._latest[replica])

    def on_head(self, e: Entry, head: HeadView) -> None:
        if head.by is not None:
            self.checked += 1
            if head.by[1] != self._latest[head.by[0]]:
                message = (
                    f"{member(head.by)} changes the head, though {self._successor(head.by)} is registered"
                )
                self.fail(message, e, round=head.round, members=(head.by,))
        if head.committed and head.done is not None and head.by not in head.done.index:
            who = member(head.by) if head.by else "nobody"
            self.fail(
                f"{who} commits round {head.done.round} but is no contributor of it", e, round=head.round
            )
        if (book := head.opens) is None:
            return
        catchers = [(catcher[0], catcher[1]) for catcher in book.catchers]
        for role, named in (("contributor", book.contributors), ("catcher", catchers)):
            for life in named:
                self.checked += 1
                if life[1] != self._latest[life[0]]:
                    message = f"round {head.round} is planned with {role} {member(life)}, though"
                    message = f"{message} {self._successor(life)} is registered"
                    self.fail(message, e, round=head.round, members=(life,))

    def _successor(self, who: Member) -> str:
        return f"{who[0]}.{self._latest[who[0]]}"

    def on_fenced(self, e: Entry) -> None:
        self.checked += 1
        if e[3] >= self._latest[e[2]]:
            self.fail(f"a write of {e[2]}.{e[3]} is refused, though it is current", e)

    def on_exit(self, e: Entry) -> None:
        life = self.world.gone.get((e[2], e[3]))
        if life is not None and life.fenced is not None:
            self.checked += 1
            if e[5] and life.crashed is None:
                self.fail(f"{life} was fenced, yet is to start again", e)

    def on_end(self, e: Entry) -> None:
        for life in self.world.lives.values():
            if life.fenced is not None:
                self.checked += 1
                if e[1] - life.fenced > self.world.config.progress_bound_s:
                    since = e[1] - life.fenced
                    self.fail(f"{life} was fenced {since:.3f} s ago and still runs", e, members=(life.key,))
