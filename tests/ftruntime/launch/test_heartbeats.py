"""Which traffic of a rank's children counts as an advance of their replica."""

import pytest

from ftruntime.health.heartbeat import Slot
from ftruntime.launch.ranks import descendants, traffic
from ftruntime.launch.ranks.heartbeats import SCAN_POLLS, Heartbeats

RANK, WORKER = -1, -2  # no process has these ids, so all their other counters stay at 0


@pytest.mark.parametrize(("is_inherited", "advances"), [(True, False), (False, True)])
def test_only_a_workers_own_connection_shows_an_advance(monkeypatch, is_inherited, advances):
    connection = {"socket:[1]": 0}
    counters = {RANK: connection if is_inherited else {}, WORKER: connection}
    monkeypatch.setattr(descendants, "marks_of", lambda pid: ())
    monkeypatch.setattr(descendants, "find", lambda marks, ranks: dict.fromkeys(counters, 0.0))
    monkeypatch.setattr(traffic, "moved_bytes", lambda pids: counters)
    heartbeats = Heartbeats(has_peers=True)
    heartbeats.add(0, Slot.create(0), RANK)
    for _ in range(5 * SCAN_POLLS):
        connection["socket:[1]"] += 1 << 20
        vitals = heartbeats.poll(is_plain=True)
    assert vitals.advances >= 2 if advances else not vitals.advances  # lasting work keeps advancing
