"""Tests what chunks need of connections: a report of each reconnect, and enough queue space."""

from __future__ import annotations

from types import SimpleNamespace

from ftruntime.driver.handlers.chunks import Chunks
from ftruntime.protocol import events as e
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.wire import QUEUED


def rig(buckets, handle=None):
    config = JobConfig(ftar=Ftar(buckets=buckets, sums="ftar"))
    links = SimpleNamespace(room=QUEUED)
    return SimpleNamespace(settings=SimpleNamespace(config=config), links=links, handle=handle)


def test_a_reconnect_is_reported_even_when_no_ring_is_running():
    """Or checksums that were on their way are never said again, and the round waits for them."""
    reported = []
    chunks = Chunks(rig([64], reported.append))
    chunks.reconnected((1, 0), "reset")
    assert reported == [e.Reconnected(1)]
    chunks.open(4, 2)
    chunks.reconnected((1, 0), "reset")
    assert reported[1:] == [e.Transient(4, 1, "reset")]


def test_a_tapping_catcher_may_be_sent_a_whole_large_round_at_once():
    """An all-reduce beside the protocol finishes all chunks together. Beyond 4 GiB nobody could catch up."""
    large = rig([3 << 30, 3 << 30])
    Chunks(large)
    assert large.links.room > 6 << 30
