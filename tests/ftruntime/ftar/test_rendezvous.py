"""Tests the rendezvous at which the members of a round meet before a collective."""

import weakref

import numpy as np
import pytest

from ftruntime.ftar.library.rendezvous import GROUPS, Rendezvous
from ftruntime.ftar.waiting import Failure
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing

ME, ABSENT = MemberId(0, 1), MemberId(1, 1)


def summing(round, *members):
    return Summing(round, members, (), None, np.zeros(1))


def test_keys_of_failed_rounds_are_deleted():
    meeting = Rendezvous(ME, "127.0.0.1")
    kept = set()
    for round in range(1, 9):
        meeting.store(ME).set(f"{GROUPS}{round}/rank", "")
        with pytest.raises(Failure, match="never joined"):
            meeting.come(summing(round, ME, ABSENT), 0, 0.0)
        kept.add(meeting.store(ME).num_keys())
    assert kept == {min(kept), max(kept)} and max(kept) - min(kept) == 2, "of the last two rounds at most"
    meeting.store(ME).set(f"{GROUPS}9/rank", "")
    assert meeting.come(summing(12, ME), 0, 1.0) is False
    assert meeting.come(summing(13, ME), 9, 1.0), "what the group wrote that is in use is there"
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


@pytest.mark.parametrize(
    "method", ["come", "say", "lowest_offer", "has_shorter_pass", "has_late_member", "accuse_late", "confirm"]
)
def test_a_request_that_outlasts_its_round_keeps_none_of_its_memory(method, monkeypatch):
    meeting, wanted, requests = Rendezvous(ME, "127.0.0.1"), summing(1, ME, ABSENT), []
    monkeypatch.setattr(meeting, "_ask", lambda _, request: requests.append(request))
    getattr(meeting, method)(wanted, *{"come": (0, 0.0), "say": ("offer",)}.get(method, (0,)))
    meeting.close()
    sums = weakref.ref(wanted.sums)
    del wanted
    assert requests and sums() is None
