"""Kills and stops each role of a job at each point of the protocol that it reaches."""

import pytest

from .jobs import check, fault, job, restarted

pytestmark = pytest.mark.slow

TRAINING = (
    "compute.launch compute.bucket ring.join ring.ack round.reduced round.measured apply.begin apply.done"
)
SAVING = "checkpoint.save checkpoint.saved"
LEADING = "store.commit store.taken store.news leader.voted tree.begin tree.apply tree.checkpoint"
SURVIVING = "link.lost round.abort round.drop compute.reuse donor.freeze donor.send donor.release"
JOINING = (
    "start.connect start.warm_up start.warm hold.begin tap.ask tap.store fetch.ask fetch.stage install.begin"
)


def at(leader, member):
    return [(position, point) for position, points in enumerate((leader, member)) for point in points.split()]


def three_replicas(*faults, **more):
    return job(*faults, replicas=3, ranks=2, settings={"checkpoint_every": 1, "commit_wait": 0}, **more)


IN_A_STEP = at(f"{LEADING} {TRAINING} {SAVING}", f"{TRAINING} {SAVING} vote.yes")
FIRST_CRASH = fault("crash", rank=[2, 1], point="compute.bucket", step=1)


@pytest.mark.parametrize(("position", "point"), IN_A_STEP)
def test_a_rank_that_dies_costs_only_its_replica(simulator, position, point):
    crash = fault("crash", rank=[0, position], point=point, step=1)
    assert restarted(check(simulator, three_replicas(crash))) == {0}


@pytest.mark.parametrize(("position", "point"), IN_A_STEP)
def test_a_rank_that_is_stopped_past_its_lease_costs_at_most_its_replica(simulator, position, point):
    pause = fault("pause", rank=[0, position], point=point, step=1, duration=95)
    assert restarted(check(simulator, three_replicas(pause))) <= {0}


@pytest.mark.parametrize(
    ("position", "point"),
    at(
        f"{SURVIVING} store.put leader.sealing leader.sealed tree.seal tree.drop", f"{SURVIVING} seal.lacking"
    ),
)
def test_a_survivor_or_source_that_dies_too_leaves_the_third_replica_training(simulator, position, point):
    second = fault("crash", follows=True, rank=[0, position], point=point)
    assert restarted(check(simulator, three_replicas(FIRST_CRASH, second))) == {0, 2}


@pytest.mark.parametrize(
    ("position", "point"),
    at(
        f"{JOINING} store.register store.renew tree.enlist tree.fetch tree.install apply.begin leader.voted",
        f"{JOINING} prepared order.done fetched.whole vote.yes",
    ),
)
def test_a_replica_that_dies_while_it_recovers_costs_no_other(simulator, position, point):
    second = fault("crash", follows=True, rank=[2, position], point=point)
    assert restarted(check(simulator, three_replicas(FIRST_CRASH, second))) == {2}


@pytest.mark.parametrize("calls", range(3))
@pytest.mark.parametrize("asked", ["commit", "close", "put", "renew", "register", "checkpoint"])
def test_the_store_may_die_before_or_after_it_has_written_a_request(simulator, asked, calls):
    death = fault("store_restart", follows=True, calls=calls, point=f"store.{asked}", duration=1)
    assert restarted(check(simulator, three_replicas(FIRST_CRASH, death))) == {2}


@pytest.mark.parametrize("seed", range(6))
def test_a_power_loss_may_tear_the_record_of_a_commit(simulator, seed):
    check(
        simulator,
        three_replicas(fault("crash", calls=1, building=0, point="store.commit", step=3), seed=seed),
    )
