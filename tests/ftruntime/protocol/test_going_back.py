"""A job goes back no further than it must, says so, and waits for a checkpoint that nobody can read."""

import pytest

from ftruntime.protocol import messages as m
from ftruntime.protocol.advance import Next, NotYet, advance
from ftruntime.protocol.ending import awaited
from ftruntime.protocol.head import Fate, Rollback, Status
from ftruntime.protocol.plan import Catcher
from ftruntime.protocol.record import gone
from ftruntime.protocol.recovery import recover
from ftruntime.protocol.steering import forget, go_back

from .builders import (
    after,
    catch_up_plan,
    head_at,
    head_of,
    job,
    life,
    lives,
    name,
    recovering,
    said,
    stored,
    succeeded,
    target,
    word,
)
from .chair import Chair

CONFIG = job()
SKIPPING = job(on_unreadable="skip")
SAVED = (stored(CONFIG, 2), stored(CONFIG, 3))
LOST = after(recovering(head_at(CONFIG, 4), by=life(1)), checkpoints=SAVED)
CATCHERS = tuple(Catcher(member, target(CONFIG, 3)) for member in lives(0, 1))
RESTORING = head_of(CONFIG, catch_up_plan(CONFIG, 3, CATCHERS, restore="step-3"), checkpoints=SAVED)


def fresh(replica, head, *unreadable):
    return word(CONFIG, life(replica), 0, head.round, unreadable=unreadable)


def recovered(config, head, *records):
    return recover(config, head, head.round, life(0), said(*records), grace_over=True).head


def closed(config, head, *records):
    return advance(config, head, head.round, Fate.CLOSED, life(0), said(*records)).head


def notes(chair, what):
    return [detail for kind, _, detail in chair.notes() if kind == what]


def test_a_rollback_targets_the_newest_checkpoint_even_if_nobody_can_read_it():
    head = recovered(CONFIG, LOST, fresh(0, LOST, "step-3", "step-2"))
    assert (head.plan.restore, head.checkpoints) == ("step-3", SAVED)


def test_the_job_waits_for_a_checkpoint_that_nobody_can_read():
    head = closed(CONFIG, RESTORING, fresh(0, RESTORING, "step-3"), fresh(1, RESTORING, "step-3"))
    assert (head.status, head.plan.restore, head.checkpoints) == (Status.RUNNING, "step-3", SAVED)


@pytest.mark.parametrize("config", [CONFIG, SKIPPING])
def test_a_replica_that_can_read_serves_one_that_cannot(config):
    blind = fresh(1, RESTORING, "step-3")
    assert closed(config, RESTORING, fresh(0, RESTORING), blind).status is Status.RUNNING
    head = closed(config, RESTORING, word(CONFIG, life(0), 3, RESTORING.round), blind)
    assert head.end.step == 3 and head.plan.catcher(life(1)).donors == lives(0)


def test_with_skip_a_checkpoint_is_passed_over_once_every_live_replica_has_failed():
    blind = [fresh(replica, RESTORING, "step-3") for replica in (0, 1)]
    assert closed(SKIPPING, RESTORING, *blind).status is Status.RECOVERING
    assert recovered(SKIPPING, LOST, fresh(0, LOST, "step-3")).plan.restore == "step-2"
    assert recovered(SKIPPING, LOST, fresh(0, LOST, "step-3"), fresh(1, LOST)).plan.restore == "step-3"


def test_forgetting_the_checkpoint_releases_the_job_to_the_one_before():
    head = closed(CONFIG, forget(RESTORING, 3), fresh(0, RESTORING, "step-3"))
    assert head.status is Status.RECOVERING
    assert recovered(CONFIG, head, fresh(0, head)).plan.restore == "step-2"


def test_a_waiting_replica_names_the_checkpoint_once_and_tries_again_at_each_poll():
    c = Chair(CONFIG, RESTORING, step=0)
    c.fetched(1, ok=False, reason="no such file")
    (line,) = notes(c, "unreadable")
    assert "step-3: no such file" in line and "forget 3" in line
    c.timer("poll", 0)
    assert c.asked(m.StartFetch) == [m.StartFetch(2, 3, name(CONFIG, 3), (), "step-3")]
    c.fetched(2, ok=False, reason="no such file")
    assert not notes(c, "unreadable")
    c.timer("poll", 0)
    c.fetched(3)
    assert c.asked(m.Install) and c.leader.session.said.unreadable == ()


def test_a_leader_announces_a_rollback_once_with_from_to_and_why():
    c = Chair(CONFIG, LOST, step=0)
    head = recovered(CONFIG, LOST, fresh(0, LOST))
    c.see(head)
    (line,) = notes(c, "rollback")
    assert "from step 4 to step 3 (checkpoint step-3): no reachable replica holds step 4" in line
    c.see(after(head))
    assert not notes(c, "rollback")


def test_a_rollback_by_order_names_the_operator():
    head = head_at(CONFIG, 4, checkpoints=SAVED)
    c = Chair(CONFIG, head)
    c.see(go_back(head, 0))
    assert notes(c, "rollback") == [
        "the job rolls back from step 4 to step 0 (its initial state): an operator ordered it"
    ]


def test_a_replica_that_joins_later_does_not_repeat_an_old_rollback():
    head = head_at(CONFIG, 4, rollback=Rollback(2, 3, 1, name(CONFIG, 1), "live"))
    assert not notes(Chair(CONFIG, head), "rollback")


def test_neither_a_rollback_nor_the_end_waits_for_a_replica_that_is_gone():
    def without_grace(head, *records):
        members = said(fresh(0, head), fresh(1, head), *records, leased=lives(0, 1))
        return recover(CONFIG, head, head.round, life(0), members, grace_over=False)

    assert isinstance(without_grace(LOST), NotYet)
    assert isinstance(without_grace(LOST, gone(life(2))), Next)
    assert isinstance(without_grace(succeeded(LOST, 2), gone(life(2))), NotYet), "it has been revived"
    assert awaited(LOST, said(gone(life(2)), leased=())) == [0, 1]
