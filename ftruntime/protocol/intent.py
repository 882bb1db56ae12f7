"""Defines an *intent*, a change that a leader wants to make to the head, and computes the resulting head.

The leader evaluates an intent against the newest head that it has seen, and does so again after every failed
compare-and-set. The intent always keeps its round. So if the store's answer is lost, or another leader writes
first, the leader learns that round's outcome and never commits a second time (!).
"""

import enum

import msgspec

from .advance import Advance, NotYet, advance
from .advice import should_close
from .client import StoreClient
from .config import JobConfig
from .head import Fate, Written
from .ids import MemberId, Round, Step
from .planner import Members
from .recovery import record_checkpoint, recover


class Want(enum.IntEnum):
    COMMIT = 1
    CLOSE = 2
    RECOVER = 3
    CHECKPOINT = 4


class Intent(msgspec.Struct, frozen=True):
    """Says how a leader wants to change the head. A close or a recovery needs a ``fresh`` read first.

    waited, rested: for a close, whether the round's timeout and its retry backoff have elapsed
    finite: for a commit, whether its gradients are finite
    """

    want: Want
    round: Round
    grace_over: bool = False
    checkpoint: Written | None = None
    waited: bool = True
    rested: bool = True
    finite: bool = True

    @property
    def fresh(self) -> bool:
        return self.want in (Want.CLOSE, Want.RECOVER)


def evaluate(
    config: JobConfig,
    client: StoreClient,
    intent: Intent,
    me: MemberId,
    members: Members | None = None,
    until: Step = 0,
) -> Advance:
    """Return the head to write for ``intent``, or why the intent is obsolete or must wait.

    members: the result of a fresh read; by default, the view maintained by the watch
    until:   the last step that this process was asked for
    """
    head, members = client.head, members or client.members
    if head is None:
        return NotYet("no head has been seen")
    if intent.want is Want.COMMIT:
        return advance(config, head, intent.round, Fate.COMMITTED, me, members, intent.finite)
    if intent.want is Want.CLOSE:
        # Check again: the intent came from the watched view, which may lack members just after startup.
        advised = should_close(config, head, me, members, intent.waited, intent.rested)
        if intent.round == head.round and not advised:
            return NotYet(f"nothing speaks for closing round {intent.round} yet")
        return advance(config, head, intent.round, Fate.CLOSED, me, members)
    if intent.want is Want.RECOVER:
        return recover(config, head, intent.round, me, members, intent.grace_over, until)
    assert intent.checkpoint is not None
    return record_checkpoint(config, head, intent.checkpoint, me)
