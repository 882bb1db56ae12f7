"""Tests connections between ranks: a death is reported as a loss, a reset as a transient error, and neither
twice."""

import socket

import pytest

from ftruntime.driver.handlers import bulk_pause
from ftruntime.driver.peers import link
from ftruntime.driver.peers.links import Links
from ftruntime.protocol import messages as m
from ftruntime.stores import RankEndpoint
from ftruntime.wire import Frame, Loop, PeerIdentity
from ftruntime.wire.loop import READ, WRITE
from tests.ftruntime.wire.pair import TOKEN, turn_until


class Rank:
    """The connections of one rank, and all that they have told it."""

    def __init__(self, loop, replica, position=0, life=0, incarnation=1):
        self.loop, self.heard, self.lost, self.mended = loop, [], [], []
        self.replica, self.position, self.life, self.incarnation = replica, position, life, incarnation
        self.links = Links(
            loop, "127.0.0.1", TOKEN, self.who, lambda source, message, size: None,
            lambda source, message, payload: self.heard.append((source, message)),
            lambda *seen: self.lost.append(seen), lambda peer, reason: self.mended.append(peer), lambda: None,
        )  # fmt: skip

    def who(self):
        return PeerIdentity("rank", "job", self.replica, self.position, self.life, self.incarnation)

    @property
    def seat(self):
        return RankEndpoint(self.replica, self.position, self.life, self.links.endpoint)

    @property
    def address(self):
        return self.replica, self.position


def meet(*ranks):
    for rank in ranks:
        rank.links.update_endpoints([other.seat for other in ranks if other is not rank])
        rank.links.connect([other.address for other in ranks if other is not rank])
    loop = ranks[0].loop
    turn_until(loop, lambda: all(a.links.up(b.address) for a in ranks for b in ranks if a is not b))


def reset(rank, peer, lane="ring"):
    """The connection that ``rank`` owns to ``peer`` is reset, as by a box in between."""
    connection = rank.links._links[peer.address, lane]._connection
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    connection.sock.shutdown(socket.SHUT_RDWR)


def test_messages_arrive_in_order():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    meet(a, b)
    for count in range(100):
        a.links.send(b.address, m.Ack(1, 1, count))
    turn_until(loop, lambda: len(b.heard) == 100)
    assert [(source, x.count) for source, x in b.heard] == [((0, 0), n) for n in range(100)]


@pytest.mark.parametrize("by_itself", [False, True])
def test_a_pause_holds_only_the_bulk_lane_and_loses_nothing(by_itself, monkeypatch):
    monkeypatch.setattr(bulk_pause, "LONGEST_S", 1e3)
    loop, clock = Loop(), [0.0]
    a, b = Rank(loop, 0), Rank(loop, 1)
    meet(a, b)
    turn_until(loop, lambda: a.links.settled)
    loop.now = lambda: clock[0]
    pause = bulk_pause.BulkPause(loop, a.links.pause_bulk, lambda: True)
    clock[0] = 0.3
    pause.computed()
    for count in range(3):
        a.links.transfer(b.address, Frame(m.Ack(1, 1, count)), bulk=count < 2)
    turn_until(loop, lambda: b.heard)
    assert not a.links.drained
    if by_itself:
        clock[0] = 0.451  # a third of the time
    else:
        pause.launched()
        clock[0] = 0.302
    turn_until(loop, lambda: len(b.heard) == 3)
    assert [ack.count for _, ack in b.heard] == [2, 0, 1]


def test_a_queue_that_overflows_during_the_dial_is_a_loss_and_the_link_returns(monkeypatch):
    monkeypatch.setattr(link, "REST_S", 0.1)
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    a.links.update_endpoints([b.seat])
    for count in range(link.WAITING + 1):
        a.links.send(b.address, m.Ack(1, 1, count))
    turn_until(loop, lambda: a.links.up(b.address))
    assert [peer for peer, *_ in a.lost] == [b.address] and not b.heard


def test_a_dead_process_is_reported_lost_with_its_own_incarnation():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1, incarnation=5)
    meet(a, b)
    b.links.close()
    turn_until(loop, lambda: a.lost)
    (peer, incarnation, reason), *_ = a.lost
    assert (peer, incarnation) == ((1, 0), 5) and "refused" in reason
    assert a.mended == []


def test_a_reset_connection_is_reestablished():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    meet(a, b)
    reset(a, b)
    turn_until(loop, lambda: a.mended)
    a.links.send(b.address, m.Ack(1, 1, 7))
    turn_until(loop, lambda: b.heard)
    assert a.mended == [(1, 0)] and a.lost == b.lost == []


def test_the_receiver_of_catch_up_data_hears_of_a_reset_but_not_of_the_first_connection():
    loop, redials = Loop(), []
    a, b = Rank(loop, 0), Rank(loop, 1)
    b.links.on_redial = redials.append
    meet(a, b)
    a.links.send(b.address, m.NotHere("lineage", 0, 1))
    turn_until(loop, lambda: b.heard)
    assert redials == []
    reset(a, b, "bulk")
    turn_until(loop, lambda: redials)
    assert redials == [a.address] and a.lost == b.lost == []


def test_late_bytes_of_an_earlier_connection_overwrite_nothing():
    """Half of a chunk came over the old connection, all of it over the new one, and then the other half."""
    loop = Loop()
    memory = memoryview(bytearray(32 << 20))  # more than sockets hold
    a, b = Rank(loop, 0), Rank(loop, 1)
    b.links._landing = lambda source, message, size: memory
    meet(a, b)
    link, chunk = a.links._links[b.address, "ring"], m.Chunk(1, 1, 0, False)
    old = link._connection
    old.send(Frame(chunk, (b"1" * len(memory),)))
    loop.forget(old.sock)  # the network holds the rest back
    link._broke("it takes too long")
    turn_until(loop, lambda: a.mended)
    a.links.transfer(b.address, Frame(chunk, (b"2" * len(memory),)))
    turn_until(loop, lambda: b.heard)
    loop.watch(old.sock, READ | WRITE, old._ready)
    turn_until(loop, lambda: not (old.open and old.queued))
    assert memory == b"2" * len(memory) and len(b.heard) == 1 and b.lost == []


def test_a_new_connection_can_be_requested():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    meet(a, b)
    a.links.renew(b.address)
    turn_until(loop, lambda: a.mended)
    assert a.links.up(b.address) and a.lost == []


def test_a_later_incarnation_replaces_an_earlier_one():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    meet(a, b)
    later = Rank(loop, 1, life=1, incarnation=2)
    a.links.update_endpoints([later.seat])
    turn_until(loop, lambda: a.lost and a.links.up(later.address))
    assert set(a.lost) == {((1, 0), 1, "a later life of it has begun")}  # said by each lane
    a.links.update_endpoints([b.seat])  # late news of the earlier one
    a.links.send(later.address, m.Ack(1, 2, 1))
    turn_until(loop, lambda: later.heard)
    assert b.heard == []


def test_a_peers_incarnation_may_be_learned_after_connecting():
    loop = Loop()
    a, joiner = Rank(loop, 0), Rank(loop, 1, incarnation=0)
    meet(a, joiner)
    joiner.incarnation = 3
    joiner.links.name(3)
    turn_until(loop, lambda: a.links.lives.of(1, 0) == 3)
    joiner.links.close()
    turn_until(loop, lambda: a.lost)
    assert a.lost[0][:2] == ((1, 0), 3)


def test_sending_to_a_dead_peer_reports_one_loss():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    b.links.close()
    a.links.update_endpoints([b.seat])
    for count in range(3):
        a.links.send(b.address, m.Ack(1, 1, count))
    turn_until(loop, lambda: a.lost)
    over = []
    loop.after(0.05, lambda: over.append(True))
    turn_until(loop, lambda: over)
    assert len(a.lost) == 1


def test_a_rank_of_the_same_replica_that_exits_is_reported_lost_at_once():
    loop = Loop()
    leader, mate = Rank(loop, 0), Rank(loop, 0, position=1)
    leader.links.update_endpoints([mate.seat])
    leader.links.send(mate.address, m.RollCall(1))
    turn_until(loop, lambda: mate.heard)
    leader.links.close()
    turn_until(loop, lambda: mate.lost)
    assert mate.lost[0][0] == (0, 0)


def test_unauthenticated_peers_are_refused():
    """Neither a rank of another position, nor a mate of another life."""
    loop = Loop()
    a = Rank(loop, 0)
    for stranger in (Rank(loop, 1, position=1), Rank(loop, 0, position=1, life=4)):
        link = stranger.links
        link._link(a.address, "ring").aim(a.seat, "127.0.0.1")
        link.send(a.address, m.Ack(1, 1, 1))
        turn_until(loop, lambda stranger=stranger: stranger.lost or stranger.mended)
    assert a.heard == []


@pytest.mark.parametrize("room", [1 << 20, 4 << 20])
def test_a_peers_send_queue_may_use_all_of_its_allowed_space(room):
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    a.links.room = room
    meet(a, b)
    connection = a.links._links[b.address, "bulk"]._connection
    a.links.transfer(b.address, Frame(m.Tap(1, 1, 0), (bytes(2 << 20),)), bulk=True)
    assert connection.open == (room > 2 << 20)


def test_withdrawn_frames_are_not_sent():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    a.links.update_endpoints([b.seat])
    a.links.transfer(b.address, Frame(m.Ack(1, 1, 1), (), 9))
    a.links.send(b.address, m.Ack(1, 1, 2))
    a.links.withdraw(9)
    turn_until(loop, lambda: b.heard)
    assert [message.count for _, message in b.heard] == [2]


def test_each_round_planned_with_a_dead_neighbour_is_told_of_the_loss():
    loop = Loop()
    a, b = Rank(loop, 0), Rank(loop, 1)
    meet(a, b)
    b.links.close()
    turn_until(loop, lambda: len(a.lost) == 2)  # once in each lane
    for round in (4, 5):
        a.lost.clear()
        a.links.send(b.address, m.Join(round, 0, 1))
        turn_until(loop, lambda: a.lost)
        assert [lost[:2] for lost in a.lost] == [((1, 0), 1)]
