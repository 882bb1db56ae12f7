"""A process that does not fit the job names the settings that differ, and one without a state fetches it."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol import events, store
from ftruntime.protocol.description import differences, packed
from ftruntime.protocol.effects import Exit, StoreCall
from ftruntime.protocol.plan import NO_STATE
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.record import Record, Stance
from ftruntime.protocol.registry import identity

from .builders import head_at, held, job, life, nonce

JOB = job()
HEAD = head_at(JOB, 2)
RECORD = Record(life(1), held(JOB, 2), 0, 0, Stance.RUNNING, True, description=packed({"config": JOB}))


def shown(rank, effects, *records):
    """Answer the read among ``effects``, and return the effects of the answer."""
    (read,) = (e for e in effects if isinstance(e, StoreCall) and isinstance(e.request, store.Read))
    return rank.step(events.StoreAnswer(read.call, store.View(HEAD, records, (life(1),))), 0.0)


def started(config, **more):
    rank = Rank(config, 0, 0, nonce(0), description=packed({"config": config}), **more)
    return rank, rank.step(events.Started(), 0.0)


def reasons(effects):
    return [effect.reason for effect in effects if isinstance(effect, Exit)]


def test_a_refusal_names_each_setting_with_both_values():
    other = replace(JOB, checkpoint_every=7, timeouts=replace(JOB.timeouts, linger=1.5), stragglers="name")
    (reason,) = reasons(shown(*started(other), RECORD))
    assert reason.startswith("save_every is 7 here and 0 in the job, timeouts.linger is 1.5 here and ")
    assert "stragglers" not in reason


def test_a_refusal_waits_for_the_record_of_a_member_that_has_just_registered():
    rank, effects = started(replace(JOB, checkpoint_every=7))
    assert not reasons(shown(rank, effects))
    assert "save_every is 7" in reasons(rank.step(events.Watched(store.RecordChanged(RECORD)), 0.0))[0]


def test_a_refusal_waits_for_names_no_longer_than_one_poll():
    rank, effects = started(replace(JOB, checkpoint_every=7))
    shown(rank, effects)
    assert "is configured as" in reasons(shown(rank, rank.step(events.TimerFired("poll", 0), 0.0)))[0]


def test_the_settings_of_scripts_are_compared_if_both_have_them():
    own = packed({"config": JOB, "script": {"lr": "0.1", "new": "1"}})
    assert differences(own, packed({"config": JOB, "script": {"lr": "0.2"}})).startswith("lr is 0.1 here")
    assert differences(own, RECORD.description) == ""


def test_a_stateless_replica_does_not_claim_the_initial_state():
    calls = [e.request for e in shown(*started(JOB, stateless=True), RECORD) if isinstance(e, StoreCall)]
    assert [call.record.held.lineage for call in calls if isinstance(call, store.Put)] == [NO_STATE]


@pytest.mark.parametrize(
    ("others", "until", "expected"), [((), 5, 5), ((life(1),), 5, 9), ((), 2, 2), ((), 1, 1)]
)
def test_a_lower_until_applies_if_the_job_is_stopped(others, until, expected):
    head = replace(HEAD, until=9)
    rank = Rank(replace(JOB, replaces=identity(head)), 0, 0, "new", attempt=1)
    (read,) = (e for e in rank.step(events.Started(until), 0.0) if isinstance(e, StoreCall))
    effects = rank.step(events.StoreAnswer(read.call, store.View(head, (), others)), 0.0)
    (write,) = (e.request for e in effects if isinstance(e, StoreCall))
    assert write.head.until == expected
