"""Tests a store that comes back empty or older: leaders report the newest head that they saw until it is
rebuilt."""

import msgspec

from ftruntime.protocol import store
from ftruntime.protocol.effects import Exit, Note
from ftruntime.protocol.head import Status
from ftruntime.protocol.recovery import suspend
from ftruntime.protocol.session import Phase
from tests.tools.explore.copies import clone

from .builders import (
    after,
    committed,
    everyone,
    head_at,
    life,
    lives,
    nonce,
    recovering,
    succeeded,
    word,
)
from .desk import COMMIT, CONFIG, GONE, HEAD, Desk, active, headless

# -- the store is lost -------------------------------------------------------------------------


def test_a_leader_that_finds_the_store_empty_reports_its_last_head_and_stops_committing():
    desk = headless(None)
    assert desk.phase is Phase.HEADLESS
    assert "store-lost" in [e.what for e in desk.out if isinstance(e, Note)]
    (put,) = desk.requests()
    assert put == store.Put(word(CONFIG, life(1), 2, 4, seen=HEAD))
    desk.pursue(COMMIT)
    assert desk.requests() == [], "nothing moves until the head is rebuilt"


def tell_all(desk, *seen):
    """Everyone's record reaches the desk: the heads that replicas 0, 1, 2 have seen."""
    for member, head in zip(everyone(CONFIG), seen, strict=True):
        desk.watch(store.RecordChanged(word(CONFIG, member, 2, 4, seen=head)))


def test_the_head_is_rebuilt_when_all_replicas_have_reported_their_last_head():
    desk = headless(None)
    newest = committed(CONFIG, HEAD)
    for member, head in zip(lives(0, 1), (newest, HEAD), strict=True):
        desk.watch(store.RecordChanged(word(CONFIG, member, 2, 4, seen=head)))
        assert desk.requests() == []
    desk.watch(store.RecordChanged(word(CONFIG, life(2), 2, 4, seen=HEAD)))
    (request,) = desk.requests()
    assert (request.epoch, request.version) == (0, 0)
    rebuilt = request.head
    assert (rebuilt.epoch, rebuilt.status, rebuilt.end.step) == (2, Status.RECOVERING, 3)
    desk.answer(store.Cas, store.CasDone(True, rebuilt))
    assert desk.phase is Phase.ACTIVE


def test_a_report_is_written_again_if_the_store_loses_it():
    desk = headless(None)
    desk.answer(store.Put, store.PutDone(False))
    said = desk.session.said
    desk.session.poll(desk.out)
    desk.requests()
    desk.read(None)
    assert desk.requests() == [store.Put(said)]
    desk.answer(store.Put, store.PutDone(False))
    desk.session.poll(desk.out)
    desk.requests()
    desk.read(None, said)
    assert desk.requests() == [], "it is there"


def test_a_lagging_leader_adopts_a_newer_epoch_from_other_reports():
    desk = headless(None)
    desk.answer(store.Put, store.PutDone(False))
    newer = after(head_at(CONFIG, 4), epoch=2)
    desk.watch(store.RecordChanged(word(CONFIG, life(0), 4, 4, seen=newer)))
    (put,) = desk.requests()
    assert put.record.member == life(1) and put.record.seen == newer


def test_the_operators_confirmation_replaces_missing_reports():
    desk = headless(None)
    desk.watch(store.RecordChanged(word(CONFIG, life(1), 2, 4, seen=HEAD)))
    assert desk.requests() == []
    desk.session.confirm(desk.out)
    assert isinstance(desk.requests()[-1], store.Cas)


def test_the_operators_confirmation_applies_to_one_loss_only():
    """The next time all must report again, or the operator must say so again."""
    desk = headless(None)
    desk.session.confirm(desk.out)
    desk.see(after(HEAD, epoch=2, status=Status.RECOVERING))
    assert desk.phase is Phase.ACTIVE
    desk.fresh()
    desk.see(suspend(after(HEAD, epoch=2)))
    assert desk.phase is Phase.HEADLESS
    desk.watch(store.RecordChanged(desk.session.said))
    assert not [r for r in desk.requests() if isinstance(r, store.Cas)]


def test_a_confirmation_given_before_the_loss_is_ignored():
    """Nobody can know what the next loss will take."""
    desk = active()
    desk.session.confirm(desk.out)
    desk.session.poll(desk.out)
    desk.read(None, word(CONFIG, life(1), 2, 4, seen=HEAD))
    assert not [r for r in desk.requests() if isinstance(r, store.Cas)]
    desk.session.confirm(desk.out)
    assert isinstance(desk.requests()[-1], store.Cas)


def test_a_store_that_came_back_older_is_suspended_first():
    old = head_at(CONFIG, 1)
    desk = headless(old)
    put, cas = desk.requests()
    assert put.record.seen == HEAD
    assert cas == store.Cas(*old.order, suspend(old))
    desk.answer(store.Cas, store.CasDone(True, suspend(old)))
    desk.read(suspend(old), *(word(CONFIG, m, 2, 4, seen=HEAD) for m in everyone(CONFIG)))
    (request,) = desk.requests()
    assert (request.epoch, request.version) == suspend(old).order
    assert (request.head.epoch, request.head.chain) == (2, HEAD.chain)


def test_a_store_that_lost_only_its_last_change_loses_no_commit():
    """Suspended, it has the version of the newest head, and not its commit."""
    newest = committed(CONFIG, HEAD)
    desk = headless(HEAD, seen=newest)
    stopped = suspend(HEAD)
    assert stopped.order == newest.order
    desk.answer(store.Cas, store.CasDone(True, stopped))
    desk.read(stopped, *(word(CONFIG, m, 2, 4, seen=newest) for m in lives(0, 1)))
    assert desk.session.said.seen == newest
    desk.watch(store.RecordChanged(word(CONFIG, life(2), 2, 4, seen=stopped)))
    (request,) = desk.requests()
    assert request.head.end.step == 3


def test_a_leader_that_sees_a_suspended_store_reports_that_head():
    desk = active()
    desk.see(suspend(HEAD))
    assert desk.phase is Phase.HEADLESS
    assert desk.session.said.seen == suspend(HEAD)


def test_only_one_rebuild_request_is_outstanding_at_a_time():
    desk = headless(None)
    tell_all(desk, HEAD, HEAD, HEAD)
    assert len(desk.asked(store.Cas)) == 1
    desk.watch(store.RecordChanged(word(CONFIG, life(0), 3, 4, seen=HEAD)))
    assert len(desk.asked(store.Cas)) == 1


def test_a_leader_that_loses_the_race_to_rebuild_continues_with_the_winners_head():
    desk = headless(None)
    tell_all(desk, HEAD, HEAD, HEAD)
    theirs = recovering(HEAD, epoch=2)
    desk.answer(store.Cas, store.CasDone(False, theirs))
    assert desk.phase is Phase.ACTIVE and desk.session.client.head == theirs


def test_no_replica_registers_in_a_suspended_store():
    desk = Desk(attempt=1, incarnation=2).start()
    desk.read(suspend(HEAD))
    (request,) = desk.requests()
    assert isinstance(request, store.Put) and request.record.member == life(1, 0)
    desk.answer(store.Put, store.PutDone(False))
    desk.see(recovering(HEAD, epoch=2))
    (request,) = desk.requests()
    assert request.head.incarnations[1] == (2, nonce(1, 2))


# -- processes that are not registered -------------------------------------------------------------


NEWBORN = word(CONFIG, life(1, 0), 0, 0, as_of=0, ready=False)


def unregistered(standing, *records, attempt=1):
    """The second process of replica 1 finds ``standing``, and says what it has to say."""
    desk = Desk(attempt=attempt, incarnation=attempt + 1).start()
    desk.read(standing, *records)
    return desk


def test_no_replica_registers_in_a_store_older_than_its_watch_has_shown():
    desk = Desk(attempt=1, incarnation=2).start()
    desk.read(HEAD)
    assert desk.phase is Phase.REGISTERING
    desk.answer(store.Cas, store.CasDone(False, None))
    desk.read(None)
    assert desk.requests() == [store.Put(msgspec.structs.replace(NEWBORN, seen=HEAD))]
    desk.answer(store.Put, store.PutDone(False))
    desk.see(recovering(HEAD, epoch=2))
    assert isinstance(desk.requests()[0], store.Cas), "it has been rebuilt"


def test_the_first_process_does_not_create_the_job_if_a_record_reports_a_head():
    desk = unregistered(None, word(CONFIG, life(0), 2, 4, seen=HEAD), attempt=0)
    (put,) = desk.requests()
    assert put == store.Put(msgspec.structs.replace(NEWBORN, seen=HEAD)), "and remembers what it heard of"


def test_a_dead_replicas_report_makes_a_new_process_suspend_an_older_store():
    """It was written, and its author died before it could suspend the store."""
    old = head_at(CONFIG, 1)
    desk = unregistered(old, word(CONFIG, life(0), 2, 4, seen=HEAD))
    put, cas = desk.requests()
    assert put.record.seen.order == HEAD.order
    assert cas == store.Cas(*old.order, suspend(old))


def test_another_replicas_report_shows_a_member_that_the_store_is_older():
    desk = active()
    desk.watch(store.RecordChanged(word(CONFIG, life(0), 2, 4, seen=committed(CONFIG, HEAD))))
    assert desk.phase is Phase.HEADLESS
    desk.see(recovering(committed(CONFIG, HEAD), epoch=2))
    assert desk.phase is Phase.ACTIVE, "words of an earlier epoch show nothing"


def all_restarted(heard=HEAD):
    """All of them; the last word of an earlier life is there still. Replica 1 has said its own."""
    stopped = suspend(head_at(CONFIG, 1))
    last = word(CONFIG, life(0), 2, 4, seen=heard)
    others = [word(CONFIG, life(r, 0), 0, 0, as_of=0, ready=False) for r in (0, 2)]
    desk = unregistered(stopped, last, *others)
    own = desk.session.said
    desk.answer(store.Put, store.PutDone(False))
    desk.watch(store.RecordChanged(own))
    desk.fresh()
    return desk, (stopped, last, *others, own)


def polls(desk, view, count, leased=()):
    for _ in range(count):
        desk.session.poll(desk.out)
        desk.fresh()
        desk.read(*view, leased=leased)
    return [r for r in desk.requests() if isinstance(r, store.Cas)]


def test_restarted_replicas_rebuild_a_reported_head_after_the_grace_period():
    desk, view = all_restarted()
    enough = int(CONFIG.timeouts.rollback_grace / CONFIG.timeouts.poll)
    assert polls(desk, view, enough - 1) == []
    (cas,) = polls(desk, view, 1)
    assert (cas.head.epoch, cas.head.chain) == (2, HEAD.chain)


def test_restarted_replicas_leave_the_rebuild_to_a_leased_member():
    desk, view = all_restarted()
    assert polls(desk, view, 100, leased=lives(2)) == []
    assert polls(desk, view, 2) == []


def test_restarted_replicas_rebuild_at_once_when_the_operator_confirms():
    desk, _ = all_restarted()
    desk.session.confirm(desk.out)
    assert [r.head.chain for r in desk.requests() if isinstance(r, store.Cas)] == [HEAD.chain]


def test_the_operator_reopens_a_suspended_store_when_no_replica_knows_a_newer_head():
    stopped = suspend(HEAD)
    desk = unregistered(stopped)
    own = desk.session.said
    assert own == NEWBORN, "what everybody sees is not worth a word"
    desk.answer(store.Put, store.PutDone(False))
    desk.watch(store.RecordChanged(own))
    assert polls(desk, (stopped, own), 20) == []
    desk.fresh()
    desk.session.confirm(desk.out)
    (cas,) = [r for r in desk.requests() if isinstance(r, store.Cas)]
    assert (cas.head.epoch, cas.head.status, cas.head.chain) == (2, Status.RECOVERING, HEAD.chain)


def test_a_head_learned_from_a_report_is_reported_again_after_another_loss():
    desk = unregistered(None, word(CONFIG, life(0), 2, 4, seen=HEAD))
    desk.answer(store.Put, store.PutDone(False))
    desk.session.poll(desk.out)
    desk.fresh()
    desk.read(None)
    (put,) = desk.requests()
    assert put.record.seen == HEAD


def test_a_later_incarnation_in_the_rebuilt_head_ends_the_process():
    desk = headless(None)
    desk.see(succeeded(recovering(HEAD, epoch=2), 1))
    assert desk.exits() == [Exit(GONE, False)]


def test_a_clone_of_a_session_is_independent():
    desk = active()
    copy = clone(desk.session)
    desk.see(succeeded(HEAD, 1))
    assert desk.phase is Phase.GONE and copy.phase is Phase.ACTIVE and copy.client.head == HEAD
