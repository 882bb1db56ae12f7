"""Tests the rendezvous at which the members of a round meet before a collective."""

import weakref

import pytest

from ftruntime.ftar.library.rendezvous import GROUPS, Rendezvous
from ftruntime.ftar.waiting import Failure
from ftruntime.protocol.ids import MemberId

ME, ABSENT = MemberId(0, 1), MemberId(1, 1)


def test_keys_of_failed_rounds_are_deleted():
    meeting = Rendezvous(ME, "127.0.0.1")
    kept = set()
    for round in range(1, 9):
        meeting.store(ME).set(f"{GROUPS}{round}/rank", "")
        with pytest.raises(Failure, match="never joined"):
            meeting.come(round, (ME, ABSENT), 0, 0.0, lambda: False)
        kept.add(meeting.store(ME).num_keys())
    assert kept == {min(kept), max(kept)} and max(kept) - min(kept) == 2, "of the last two rounds at most"
    meeting.store(ME).set(f"{GROUPS}9/rank", "")
    assert meeting.come(12, (ME,), 0, 1.0, lambda: False) is False
    assert meeting.come(13, (ME,), 9, 1.0, lambda: False), "what the group wrote that is in use is there"
    assert meeting.store(ME).check([f"{GROUPS}9/rank"])


def test_only_the_latest_incarnation_of_each_replica_is_kept():
    meeting, lives = (
        Rendezvous(ME, "127.0.0.1"),
        [Rendezvous(MemberId(1, life), "127.0.0.1") for life in (1, 2)],
    )
    reached = []
    for life, other in enumerate(lives, 1):
        meeting.know(MemberId(1, life), other.card)
        reached.append(weakref.ref(meeting.store(MemberId(1, life))))
    assert [store() is None for store in reached] == [True, False], "a connection for each life"
