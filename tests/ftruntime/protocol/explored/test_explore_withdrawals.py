"""Explores ranks that withdraw the buckets they have sent: that round never commits, and its retry does."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol.member import Member
from ftruntime.protocol.ring import Ring
from tests.tools.explore import Bounds, explore, walk

pytestmark = pytest.mark.slow
RING = Bounds(crashes=0, lost_answers=0, timers=0, closes=1, buckets=2, rounds=1, pace="quickest-first")
FTAR = replace(RING, sums="ftar", mode="zeros", served_rounds=1)


@pytest.mark.parametrize("bounds", [RING, FTAR], ids=["ring", "ftar"])
def test_a_withdrawn_round_is_retried(bounds):
    report = explore(bounds)
    assert report.complete and not report.violation, report.text()
    assert not walk(replace(bounds, ranks=2, closes=2, rounds=3, crashes=1, pace="any"), 4, 1).violation


def test_a_ring_that_goes_on_after_a_withdrawal_commits_a_wrong_sum(monkeypatch):
    def once(ring, bucket, now, out, ready=Ring.bucket_ready):
        if bucket == ring.ready:
            ready(ring, bucket, now, out)

    monkeypatch.setattr(Member, "withdrawn", lambda member, round, out: None)
    monkeypatch.setattr(Ring, "bucket_ready", once)
    text = explore(RING).text()
    assert "withdraws its buckets" in text and "is committed" in text, text
