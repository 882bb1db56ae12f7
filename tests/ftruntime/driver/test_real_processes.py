"""Real processes, real sockets, real deaths: three replicas of two ranks, judged by the checker."""

import signal

import pytest

from ftruntime.launch.rules.supervisor import ProcessState


def test_a_killed_rank_restarts_only_its_own_replica(cluster):
    cluster.everyone(3)
    for replica, position in ((0, 0), (1, 1), (2, 0)):
        cluster.kill(replica, position, signal.SIGKILL)
        cluster.until(lambda replica=replica: cluster.launcher.life(replica) == 1)
        cluster.everyone(5)
        assert [cluster.launcher.life(r) for r in range(3)] == [int(r <= replica) for r in range(3)]
    result = cluster.well()
    assert all(result.invariants[name].checked for name in ("gradient", "equality", "fencing"))


@pytest.mark.slow
def test_a_replica_that_dies_while_joining_stalls_no_other(cluster):
    cluster.everyone(3)
    cluster.kill(2, 0, signal.SIGKILL)
    cluster.until(lambda: cluster.launcher.life(2) == 1 and cluster.launcher.state(2) is ProcessState.RUNNING)
    cluster.until(lambda: cluster.launcher.incarnation(2))  # it has registered: it is connecting, or fetches
    cluster.kill(2, 1, signal.SIGKILL)
    cluster.until(lambda: cluster.launcher.life(2) == 2)
    cluster.everyone(3)
    assert [cluster.launcher.life(r) for r in range(3)] == [0, 0, 2]
    cluster.well()


@pytest.mark.slow
def test_two_replicas_die_and_fetch_from_the_one_that_is_left(cluster):
    cluster.everyone(3)
    for replica in (0, 1):
        cluster.kill(replica, 0, signal.SIGKILL)
    cluster.until(lambda: cluster.launcher.life(0) == cluster.launcher.life(1) == 1)
    cluster.everyone(3)
    assert [cluster.launcher.life(r) for r in range(3)] == [1, 1, 0]
    cluster.well()


@pytest.mark.slow
def test_training_continues_after_the_store_is_killed_and_restarted(cluster):
    cluster.everyone(3)
    cluster.restart_store(1.0)
    cluster.everyone(5)
    assert [cluster.launcher.life(r) for r in range(3)] == [0, 0, 0], cluster.story()
    cluster.well()
