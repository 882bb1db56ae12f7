"""Foresees whether a starting replica must compute gradients while it catches up, to be admitted."""

from msgspec.structs import replace

from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.proof import Proof
from ftruntime.protocol.vetting import to_be_compared
from ftruntime.train.membership.life_numbers import read_store
from ftruntime.train.model.replica_collectives import of_first_rank
from ftruntime.train.runs.found import QUIET_S
from ftruntime.train.start_up import Entry


def will_be_compared(entry: Entry) -> bool:
    """Return whether the job that is running now would compare this replica's gradients with another's. All
    ranks of the replica call it together."""
    me, config = entry.me, entry.config
    if not config.prove or config.replicas == 1:
        return False
    if me.missing:
        return True
    if me.checkpoints is not None and entry.found_head is None:  # the job begins
        return False
    return of_first_rank(me.position == 0 and _has_new_script(entry))


def _has_new_script(entry: Entry) -> bool:
    view = read_store(entry.me, entry.config.job, QUIET_S)[0]
    if (head := view.head) is None:
        return False
    live = (r for r in view.records if r.member in view.leased and head.current(r.member))
    others = [record for record in live if record.member.replica != entry.me.replica]
    if not others:
        return False
    member = MemberId(entry.me.replica, 0)  # it has not registered yet
    own = replace(others[0], member=member, description=entry.description, proof=Proof(), layout=None)
    return member in to_be_compared(head, [*others, own])
