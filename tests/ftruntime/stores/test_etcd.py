"""Runs the store conformance suite on etcd, with further tests of clusters and compaction."""

import itertools
import signal
import subprocess

import pytest

from conformance.stores import ConsensusStoreConformance, Place, Relay, Served
from conformance.stores.machine import StoreMachine
from conformance.stores.member import AGAIN_S
from conformance.stores.values import TTL, cas, heads, record
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import successor
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.registry import genesis
from ftruntime.stores import StoreCallbacks, Where, connect, where
from ftruntime.stores.etcd import line as etcd_line
from ftruntime.stores.etcd.backend import EtcdBackend
from ftruntime.stores.messages import RankEndpoint, RankEndpoints
from ftruntime.stores.seal import Unsealed
from ftruntime.wire import Endpoint, PeerIdentity

from .etcd import Etcd, needs_etcd
from .served import TOKEN

pytestmark = needs_etcd


def reach(loop, endpoint, callbacks):
    return connect(loop, Where((endpoint,), "etcd"), TOKEN.encode(), PeerIdentity("rank", "job"), callbacks)


@pytest.mark.slow
class TestEtcd(ConsensusStoreConformance):
    capabilities = frozenset({"durable", "relayed", "seats"})

    @pytest.fixture
    def served(self, tmp_path):
        server = Etcd(tmp_path)
        yield Served(server.endpoints[0], reach, server.restart)
        server.close()


@pytest.fixture
def one(tmp_path):
    server = Etcd(tmp_path)
    place = Place(Served(server.endpoints[0], reach, server.restart))
    place.server = server
    yield place
    place.close()
    server.close()


def test_a_watch_that_resumes_after_a_compaction_gets_the_current_state(one):
    relay, lease = Relay(one.served.endpoint), MemberId(0, 1)
    member, watcher, line = one.member(), one.member(relay.endpoint), heads(5)
    member.ask(cas(None, line[0]))
    member.ask(s.Renew(lease, TTL))
    watcher.heard([s.HeadChanged(line[0]), s.LeaseChanged(lease, True)])
    relay.mute()
    relay.cut()
    for before, head in itertools.pairwise(line):
        assert member.ask(cas(before, head)).taken
    member.ask(s.Expire(lease))
    one.server.compact()
    relay.renew()
    watcher.heard([s.HeadChanged(line[-1]), s.LeaseChanged(lease, False)])
    assert s.HeadChanged(line[2]) not in watcher.changes, "the compaction came too late to be one"
    relay.close()


def test_a_cluster_that_lost_its_data_is_detected_although_its_revision_grows(one):
    """Its revisions say nothing: the head that was told is not in its history."""
    member, lease = one.member(), MemberId(0, 1)
    first, second, third = heads(3)
    member.ask(cas(None, first))
    member.ask(cas(first, second))
    member.ask(s.Renew(lease, TTL))
    member.heard([s.LeaseChanged(lease, True)])
    one.server.begin_anew()
    member.heard([s.LeaseChanged(lease, False)])
    assert member.read() == s.View(None, (), ())
    assert member.insist(cas(None, third)).taken
    member.heard([s.HeadChanged(third)])


def test_another_token_reads_nothing_and_is_told_why(one):
    one.member().ask(cas(None, heads(1)[0]))
    callbacks = StoreCallbacks(lambda *_: None, lambda _: None, lambda _: None)
    at = Where((one.served.endpoint,), "etcd")
    stranger = connect(one.loop, at, b"the token of another job", PeerIdentity("rank", "job"), callbacks)
    member = one.member()
    member.until(lambda: stranger.reason, "a reason")
    assert "register/head was not written with this job's FTHSDP_TOKEN" in stranger.reason
    assert not stranger.up
    member.wait(AGAIN_S, lambda: stranger.up)
    assert stranger.reason and not stranger.up, "it is not let in because it asks again"
    stranger.close()


@pytest.mark.parametrize("key", ["lease/00000000/00000009", "life/no/number"])
def test_a_value_written_without_the_token_is_refused_until_it_is_deleted(one, key):
    """Also where the key alone says everything."""
    member, own = one.member(), MemberId(0, 1)
    assert member.ask(s.Renew(own, TTL)) == s.Renewed(False)
    one.server.put(f"/fthsdp/job/register/{key}")
    member.until(lambda: member.client.reason, "a reason")
    assert f"register/{key} was not written with this job's FTHSDP_TOKEN" in member.client.reason
    one.server.delete(f"/fthsdp/job/register/{key}")
    assert member.insist(s.Renew(own, TTL)) == s.Renewed(False)
    member.until(lambda: member.client.up, "the store")
    assert [c for c in member.changes if isinstance(c, s.LeaseChanged) and c.member != own] == []


@pytest.mark.parametrize("kind", ["lease", "life", "record"])
def test_a_writer_without_the_token_cannot_fence_a_replica(one, kind):
    from ftruntime.stores.etcd import EtcdBackend

    backend = EtcdBackend(one.server.endpoints, TOKEN.encode(), "job")
    one.server.put(f"/fthsdp/job/register/{kind}/00000000/00000009")
    for request in (s.Renew(MemberId(0, 1), TTL), s.Put(record(0, 1))):
        with pytest.raises(Unsealed, match="was not written with this job's FTHSDP_TOKEN"):
            backend.execute(request)
    assert backend.execute(s.Renew(MemberId(1, 1), TTL)) == s.Renewed(False)
    backend.close()


def test_a_head_with_many_new_incarnations_fences_all_their_predecessors(one):
    member, count = one.member(), 100
    first = genesis(JobConfig(replicas=count, ranks_per_replica=1))
    assert member.ask(cas(None, first)).taken
    last = MemberId(count - 1, 1)
    assert member.ask(s.Renew(last, TTL)) == s.Renewed(False)
    assert member.ask(cas(first, successor(first, incarnations=((2, "n"),) * count))).taken
    member.heard([s.LeaseChanged(last, False)])
    assert member.ask(s.Renew(last, TTL)) == s.Renewed(True)
    assert member.ask(s.Put(record(count - 1, 1))) == s.PutDone(True)


@pytest.mark.slow
@pytest.mark.real_time
def test_compare_and_set_stays_correct_while_the_etcd_leader_is_killed(tmp_path):
    """Each head is taken once, and who watches hears of all of them in their order."""
    cluster, line, numbers = Etcd(tmp_path, 3), heads(40), itertools.count()

    def spread(loop, endpoint, callbacks):
        at = Where(tuple(cluster.endpoints), "etcd")
        return connect(loop, at, TOKEN.encode(), PeerIdentity("rank", "job", next(numbers)), callbacks)

    place = Place(Served(cluster.endpoints[0], spread))
    members, won = place.members(3), []
    for before, head in zip([None, *line], line, strict=False):
        if head is line[15]:
            cluster.kill(cluster.leader())
        calls = [(member, member.send(cas(before, head))) for member in members]
        while members[0].read().head != head:  # whoever was not answered asks again
            calls += [(member, member.send(cas(before, head))) for member in members]
        answers = [member.answers[call][0] for member, call in calls if call in member.answers]
        won.append(sum(answer.taken for answer in answers))
    assert max(won) == 1, "a swap may stay unanswered when the leader dies, but none is taken twice"
    for member in members:
        member.heard([s.HeadChanged(line[-1])])
        assert [c.head.version for c in member.changes] == [head.version for head in line]
    place.close()
    cluster.close()


def test_a_cluster_that_asks_for_certificates_gets_them(tmp_path, monkeypatch):
    own, key = tmp_path / "own.pem", tmp_path / "key.pem"
    made = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    made += [
        "-subj",
        "/CN=test",
        "-addext",
        "subjectAltName=IP:127.0.0.1",
        "-out",
        str(own),
        "-keyout",
        str(key),
    ]
    subprocess.run(made, check=True, capture_output=True)
    for name, path in (("CACERT", own), ("CERT", own), ("KEY", key)):
        monkeypatch.setenv(f"ETCDCTL_{name}", str(path))
    server = Etcd(tmp_path, tls=(own, key))
    place = Place(Served(server.endpoints[0], reach))
    assert place.member().ask(cas(None, heads(1)[0])).taken
    place.close()
    server.close()
    monkeypatch.delenv("ETCDCTL_KEY")
    with pytest.raises(ConfigError, match="of ETCDCTL_KEY and ETCDCTL_CERT only one is set"):
        where("etcd://127.0.0.1:2379")
    monkeypatch.setenv("ETCDCTL_CACERT", "nowhere.pem")
    with pytest.raises(ConfigError, match=r"ETCDCTL_CACERT is 'nowhere\.pem': No such file"):
        where("etcd://127.0.0.1:2379")


@pytest.mark.slow
@pytest.mark.real_time
def test_a_watcher_of_a_hung_server_moves_on_to_the_next(tmp_path):
    """No connection breaks then."""
    cluster = Etcd(tmp_path, 3)
    hangs = next(number for number in range(3) if number != cluster.leader())

    def spread(loop, endpoint, callbacks):
        near = cluster.endpoints.index(endpoint)
        at = Where(tuple(cluster.endpoints), "etcd")
        return connect(loop, at, TOKEN.encode(), PeerIdentity("rank", "job", near), callbacks)

    place = Place(Served(cluster.endpoints[hangs], spread))
    watcher, member = place.member(), place.member(cluster.endpoints[cluster.leader()])
    first, second = heads(2)
    assert member.ask(cas(None, first)).taken
    watcher.heard([s.HeadChanged(first)])
    cluster.servers[hangs].send_signal(signal.SIGSTOP)
    assert member.ask(cas(first, second)).taken
    watcher.heard([s.HeadChanged(second)])
    assert watcher.read().head == second
    place.close()
    cluster.close()


@pytest.mark.real_time
def test_the_suite_allows_a_lease_that_outlasts_that_of_an_unregistered_successor(one):
    machine = StoreMachine(one.members(2))
    machine.found(0)
    machine.renew(0, replica=1, life=1)
    machine.renew(0, replica=1, life=1)
    machine.swap(0, behind=False, replica=0, new_life=False)
    machine.expire(0, replica=1, life=0)
    assert [str(member) for member in machine.model.leases] == ["1.1"]


def test_a_watch_of_endpoints_is_reopened_after_the_revisions_of_other_keys(one, monkeypatch):
    backend = EtcdBackend(one.server.endpoints, TOKEN.encode(), "job", watches=False)
    seat, watch, begins = RankEndpoint(0, 0, 0, Endpoint("127.0.0.1", 1)), etcd_line.Line.watch, []

    def watch_beside_a_writer(line, key, end, revision):
        begins.append(revision)
        if len(begins) == 3:
            backend.sit(seat)  # just after a watch has ended
        elif len(begins) < 3:
            one.server.put("other")
        else:
            yield from watch(line, key, end, revision)

    monkeypatch.setattr(etcd_line.Line, "watch", watch_beside_a_writer)
    _, news = itertools.islice(backend.watch(), 2)
    backend.close()
    assert [revision - begins[0] for revision in begins] == [0, 1, 2, 2]
    assert news == RankEndpoints((seat,))
