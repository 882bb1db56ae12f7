"""Many nodes take longer to reconnect than one may be silent. The test makes the ticks and the reports."""

import contextlib
from types import SimpleNamespace

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from ftruntime.health.heartbeat import Cleanup, Vitals
from ftruntime.launch.hosts import Assignment
from ftruntime.launch.nodes._liveness import SILENT_TICKS
from ftruntime.launch.nodes._report_reader import Advance, ReportReader
from ftruntime.launch.nodes.node_messages import NodeReport
from ftruntime.launch.nodes.node_pool import NodePool
from ftruntime.launch.ranks.local_ranks import JobSpec
from ftruntime.wire import Endpoint, Loop
from tests.ftruntime.driver.launchers import view_of

HOSTS = 3 * SILENT_TICKS  # of each of two replicas
ALL = [(replica, position) for replica in (0, 1) for position in range(HOSTS)]


class Fleet:
    """A restarted launcher, which a spare has reached first."""

    def __init__(self, folder):
        job = JobSpec("job", 2, HOSTS, 1, "", str(folder), "", False)
        view = view_of([0, 1], HOSTS, adopts=True)
        self.pool = NodePool(Loop(), Endpoint("127.0.0.1", 0), b"x" * 16, job, 0, view, self._adopt)
        self.exits, self.links = [], {}
        self.connect("spare")

    def _adopt(self, work):
        return lambda ended, is_last: self.exits.append((work.replica, ended.position))

    def connect(self, seat):
        link = SimpleNamespace(send=lambda frame: None, close=lambda: None)
        self.links[seat] = self.pool._connected(link, None)

    def disconnect(self, seat):
        self.links.pop(seat).on_lost("closed by the peer")

    def tick(self, count=1):
        at = self.pool.endpoint
        for _ in range(count):
            for seat, link in self.links.items():
                work = None if seat == "spare" else Assignment(seat[0], 0, seat[1], 1, at)
                pids = {seat[1]: 1} if work else {}
                link.on_message(NodeReport(f"{seat}/1/a", at, work, pids, (), False), None)
            self.pool._tick()

    def trickle(self, seats):
        for seat in seats:
            self.connect(seat)
            self.tick()

    def given_up(self):
        return sorted(self.exits)


@pytest.fixture
def fleet(tmp_path):
    made = Fleet(tmp_path)
    with contextlib.closing(made.pool):
        yield made


def test_a_restarted_launcher_waits_while_nodes_arrive_and_no_longer(fleet):
    fleet.trickle(ALL[:HOSTS])
    assert "still be running" in fleet.pool.reserve(1, (), frozenset())
    fleet.trickle(ALL[HOSTS:-1])
    assert not fleet.given_up()
    fleet.tick(SILENT_TICKS)
    assert fleet.given_up() == ALL[-1:]


def test_a_launcher_also_waits_each_time_that_all_connections_break(fleet):
    fleet.trickle(ALL)
    for _ in range(2):
        for seat in ALL:
            fleet.disconnect(seat)
        fleet.trickle(ALL)
    assert not fleet.given_up()


def test_one_lost_node_is_given_up_as_soon_as_ever(fleet):
    fleet.trickle(ALL)
    fleet.disconnect(ALL[0])
    fleet.tick(SILENT_TICKS)
    assert fleet.given_up() == ALL[:1]


def test_a_node_that_keeps_reconnecting_cannot_hide_a_dead_one(fleet):
    fleet.trickle(ALL)
    fleet.disconnect(ALL[0])
    for _ in range(3):
        fleet.disconnect(ALL[-1])
        fleet.tick(SILENT_TICKS // 2)
        fleet.trickle(ALL[-1:])
    assert fleet.given_up() == ALL[:1]


def test_only_a_report_that_differs_in_its_last_fields_is_read_in_part():
    def read(report):
        message = reader.decode(msgpack.encode(report))
        assert reader.whole(message) == report
        return type(message)

    reader, first = ReportReader(), NodeReport("a/1/a", Endpoint("a", 1), None, {0: 7}, (), False)
    later = replace(
        first, vitals=Vitals(advances=10**9, site=5, unchanged_s=2.0, cleanup=Cleanup(waits=True))
    )
    assert [read(first), read(later), read(first)] == [NodeReport, Advance, Advance]
    for change in ({"pids": {}}, {"leaving": True}, {"config": b"{}"}):
        assert read(replace(later, **change)) is NodeReport
