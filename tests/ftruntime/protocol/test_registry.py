"""Tests a job's first head (genesis), and the registration of replicas."""

import pytest

from ftruntime.protocol.config import Origin, check
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Fate, Status
from ftruntime.protocol.plan import Base, Kind, beginning, lineage_root
from ftruntime.protocol.registry import genesis, register

from .builders import job, life


def test_genesis_has_the_root_lineage_and_an_empty_catch_up_plan():
    config = job()
    head = genesis(config)
    root = lineage_root(config.job, config.initial_digest)
    assert (head.round, head.status, head.order) == (1, Status.RUNNING, (1, 1))
    assert (head.end.step, head.end.lineage, head.end.round) == (0, root, 0)
    assert head.fate(0) is Fate.CLOSED and head.fate(1) is Fate.OPEN
    assert head.on_chain(root)
    assert head.plan.kind is Kind.CATCH_UP and head.plan.contributors == head.plan.catchers == ()
    assert head.plan.base.ledger == (0,) * config.stream_count
    assert head.incarnations == ((0, ""),) * config.replicas
    assert head.job == config.digest()


def test_the_root_lineage_depends_on_the_job_and_its_initial_state():
    roots = {lineage_root(j, d) for j, d in [("a", "1"), ("a", "2"), ("b", "1"), ("a1", ""), ("a", "\x001")]}
    assert len(roots) == 5


def test_a_job_may_begin_at_another_jobs_step_and_ledger():
    config = job(streams=8, origin=Origin(40, tuple(range(8))))
    head = genesis(config)
    begins = Base(40, head.end.lineage, tuple(range(8)))
    assert (head.end.step, head.plan.base, beginning(config)) == (40, begins, begins)
    others = [Origin(), Origin(41, tuple(range(8))), Origin(40, (1,) * 8)]
    roots = {beginning(job(streams=8, origin=origin)).lineage for origin in others}
    assert len(roots | {begins.lineage}) == 4, "equal bits with other samples behind them are another state"
    with pytest.raises(ConfigError, match=r"streams is 9, but the checkpoint .* has 8: set streams to 8"):
        check(job(streams=9, origin=config.origin))


def test_each_start_gets_the_next_incarnation_and_fences_the_previous_one():
    config = job()
    head, first = register(config, genesis(config), 1, "a")
    head, second = register(config, head, 1, "b")
    assert (first, second) == (1, 2)
    assert head.current(life(1, 2)) and not head.current(life(1, 1))
    assert head.version == 3 and head.by is None
    assert head.incarnations == ((0, ""), (2, "b"), (0, ""))


def test_registration_changes_only_the_incarnations_in_the_head():
    config = job()
    before = genesis(config)
    head, _ = register(config, before, 0, "a")
    assert (head.round, head.plan, head.chain, head.status) == (1, before.plan, before.chain, before.status)


def test_a_registration_repeated_after_a_lost_answer_keeps_its_incarnation():
    config = job()
    head, incarnation = register(config, genesis(config), 1, "a")
    again, same = register(config, head, 1, "a")
    assert again is head and same == incarnation == 1


def test_registering_with_an_earlier_nonce_gives_a_new_incarnation():
    config = job()
    head, _ = register(config, genesis(config), 1, "a")
    head, _ = register(config, head, 1, "b")
    assert register(config, head, 1, "a")[1] == 3


def test_an_incarnation_that_the_store_forgot_is_not_given_out_again():
    """The store came back from before the second life; the third process is the third life all the same."""
    config = job()
    older, _ = register(config, genesis(config), 1, "a", attempt=0)
    assert register(config, older, 1, "c", attempt=2)[1] == 3
    ahead, _ = register(config, older, 1, "b", attempt=0)
    assert register(config, ahead, 1, "c", attempt=1)[1] == 3, "nor does the head's count go back"


def test_another_configuration_is_refused_with_both_digests():
    ours, theirs = job(), job(samples_per_step=8)
    with pytest.raises(ConfigError) as caught:
        register(theirs, genesis(ours), 2, "a")
    assert str(caught.value) == (
        f"replica 2 is configured as {theirs.digest()} but the job runs as {ours.digest()}: "
        "give every replica the same configuration and data, or begin another job with a checkpoint of "
        "this one and a store of its own"
    )
