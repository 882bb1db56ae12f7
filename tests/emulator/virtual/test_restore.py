"""An emulated job whose replicas all die: one reads the checkpoint, and the others fetch from it."""

import pytest

from faultinject.vocabulary import CheckpointDamaged, Crash, Partition, Pause, StoreAway

from .whole_job import run

REPLICAS = 4
JOB = {"ranks_per_replica": 2, "steps": 10, "checkpoint_every": 3, "restart_seconds": 30.0}


def rolled_back(*faults, replicas=REPLICAS, **changes):
    deaths = [Crash(replica=replica, step=8, phase="backward") for replica in range(replicas)]
    ran = run([*deaths, *faults], replicas=replicas, **JOB | changes)
    assert ran.result.ok, ran.result.failures
    return ran


def readers(ran):
    """The replicas that installed a state from the storage, once for each of their ranks."""
    return sorted(replica for _, _, replica, *_, source in ran.of("installed") if source == "checkpoint")


def first_after_rollback(ran):
    """The step and the number of contributors of the first plan that trains after the deaths."""
    plan = next(p for p in ran.plans if p["contributors"] and p["contributors"][0][1] > 1)
    return plan["base_step"], len(plan["contributors"])


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["tap", "zeros"])
@pytest.mark.parametrize("min_replicas", [1, REPLICAS])
def test_one_replica_reads_the_checkpoint_and_the_next_step_has_all_replicas(mode, min_replicas):
    ran = rolled_back(catch_up=mode, min_replicas=min_replicas)
    assert readers(ran) == [0, 0]
    assert first_after_rollback(ran) == (6, REPLICAS)


@pytest.mark.slow
def test_a_holder_serves_at_most_16_replicas_at_a_time():
    ran = rolled_back(replicas=20, ranks_per_replica=1)
    assert readers(ran) == [0] and first_after_rollback(ran) == (6, 20)
    assert max(sum(catcher[3] == [0] for catcher in plan["catchers"]) for plan in ran.plans) == 16


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [Crash(replica=0, point="restore.begin"), Pause(replica=0, point="restore.begin", duration=600.0)],
    ids=["dies", "freezes"],
)
def test_another_replica_reads_if_the_reader_is_lost(fault):
    ran = rolled_back(fault)
    assert readers(ran)[:2] == [1, 1] and set(readers(ran)) <= {0, 1}
    step, contributors = first_after_rollback(ran)
    assert step == 6 and contributors >= REPLICAS - 1


def test_a_read_that_outlasts_a_round_gets_a_second_reader(monkeypatch):
    monkeypatch.setattr("emulator.virtual.emulation.STORAGE_S", 50.0)
    timeouts = {"chunk": 12.0, "round": 30.0, "close": 40.0}
    ran = rolled_back(overrides={"timeouts": timeouts}, checkpoint_every=2, steps=9)
    assert set(readers(ran)) == {0, 1} and first_after_rollback(ran)[1] == REPLICAS


def test_all_replicas_try_a_damaged_checkpoint_before_one_reads_the_older_one():
    ran = rolled_back(CheckpointDamaged(position=1, step=8, phase="forward"))
    assert {replica for _, replica, what, _, _ in ran.notes if what == "unreadable"} == set(range(REPLICAS))
    assert readers(ran) == [0, 0] and first_after_rollback(ran) == (3, REPLICAS)


def test_a_replica_that_cannot_reach_the_reader_reads_the_checkpoint_itself():
    ran = rolled_back(Partition(groups=((0,), (1,)), point="restore.begin", duration=400.0), replicas=2)
    assert readers(ran) == [0, 0, 1, 1]


@pytest.mark.parametrize("searches", [True, False])
def test_a_checkpoint_counts_if_its_writer_dies_before_it_lists_it(monkeypatch, searches):
    if not searches:
        monkeypatch.setattr("ftruntime.protocol.saving.Saving.search", lambda *unused: False)
    faults = [StoreAway(step=3, phase="backward", duration=150.0), Crash(replica=0, point="timer.close")]
    ran = run(faults, replicas=1, **JOB)
    assert first_after_rollback(ran)[0] == 3 * searches
    assert ran.result.invariants["whole_checkpoints"].violated == (not searches)


def test_a_save_counts_that_outlasts_the_chain_and_many_intervals():
    short = {"chain_limit": 8, "catch_up": {"window": 4}}
    faults = [Crash(replica=0, step=50, phase="backward")]
    ran = run(faults, replicas=1, **JOB | {"steps": 52}, step_seconds=0.5, overrides=short)
    assert ran.result.ok and first_after_rollback(ran)[0] == 3
