"""A stopped job continues under another configuration; a running one, or one that has moved on, does not."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol import store
from ftruntime.protocol.config import JobConfig, Origin
from ftruntime.protocol.head import Rollback
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.register import Register
from ftruntime.protocol.registry import genesis, identity, register, take_over
from ftruntime.protocol.steering import skip

from .builders import after, head_at, job, ledger, life, lives, stored, word
from .chair import Chair

OLD = job()
HEAD = head_at(OLD, 4, checkpoints=(stored(OLD, 3),))
RETIMED = replace(OLD, checkpoint_every=7, replaces=identity(HEAD))
SMALLER = replace(RETIMED, replicas=2, streams=OLD.stream_count, origin=Origin(3, ledger(OLD, 3)))


def test_other_timing_keeps_the_chain_and_the_checkpoints():
    head = take_over(RETIMED, HEAD, 0, ())
    assert (head.job, head.chain, head.checkpoints) == (RETIMED.digest(), HEAD.chain, HEAD.checkpoints)


def test_another_shape_begins_a_run_at_its_origin_and_records_the_lost_step():
    steered = skip(HEAD, [SampleRange(0, 100, 4)])
    head = take_over(SMALLER, steered, 0, (), until=9)
    assert (head.end.step, head.plan.base.ledger, head.until) == (3, ledger(OLD, 3), 9)
    assert head.rollback == Rollback(1, 4, 3, head.end.lineage, "step-3")
    assert head.incarnations == HEAD.incarnations[:2] and head.steering.skips == steered.steering.skips


@pytest.mark.parametrize("config", [RETIMED, SMALLER])
def test_a_lease_of_another_replica_or_a_further_step_prevents_it(config):
    assert take_over(config, HEAD, 0, lives(0)) is not None, "its own earlier life is no obstacle"
    assert take_over(config, HEAD, 0, lives(1)) is None
    assert take_over(config, head_at(OLD, 5), 0, ()) is None


def test_the_store_accepts_the_new_run_beside_what_a_dropped_replica_has_left():
    register = Register()
    register.cas(store.Cas(0, 0, HEAD))
    register.put(word(OLD, life(2), 4, HEAD.round))
    register.renew(store.Renew(life(2), 9.0), 0.0)
    assert register.cas(store.Cas(*HEAD.order, take_over(SMALLER, HEAD, 0, ()))).head.epoch == HEAD.epoch + 1
    assert not register.head.current(life(2))


def test_a_starting_leader_takes_over_or_exits_to_look_again():
    (request,) = Chair(SMALLER, HEAD, leased=()).requests(store.Cas)
    assert request.head.job == SMALLER.digest()
    assert [end.restart for end in Chair(SMALLER, HEAD, leased=lives(1)).exits()] == [True]


@pytest.mark.parametrize(("samples", "until"), [(1000, 0), (0, 4)])
def test_a_leader_without_a_last_step_lifts_the_jobs_unless_the_data_has_ended(samples, until):
    config = replace(RETIMED, stream_ends=tuple(at + samples for at in ledger(OLD, 4)))
    (request,) = Chair(config, replace(HEAD, until=4), leased=()).requests(store.Cas)
    assert request.head.until == until


@pytest.mark.parametrize("streams", [OLD.stream_count - 1, OLD.stream_count + 1])
def test_a_next_phase_with_other_streams_trains_to_the_end_of_its_data(streams):
    config = replace(RETIMED, replicas=2, streams=streams, stream_ends=(1,) * streams)
    (request,) = Chair(config, replace(HEAD, until=4), leased=()).requests(store.Cas)
    assert (request.head.until, request.head.plan.base.ledger) == (0, (0,) * streams)


def test_a_member_that_was_cut_off_exits_when_it_sees_the_other_configuration():
    c = Chair(OLD, HEAD, replica=1)
    c.see(after(HEAD, job=RETIMED.digest()))
    assert [end.restart for end in c.exits()] == [True]


def test_a_run_whose_data_is_used_up_has_ended_when_it_begins():
    config = JobConfig(replicas=1, streams=2, origin=Origin(5, (4, 4)), stream_ends=(4, 4))
    head, _ = register(config, genesis(config, until=9), 0, "nonce", until=9)
    assert head.finished and head.until == 5
