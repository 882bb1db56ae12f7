"""Only the first rank of a replica is connected to the store; the others hear of it from their parents."""

import msgspec
import psutil
import pytest

from .cluster import CONFIG

pytestmark = pytest.mark.slow


def asks_the_store(cluster, replica, position):
    """Whether the process has a connection to the store."""
    process = psutil.Process(cluster.launcher.pid(replica, position))
    return any(c.raddr and c.raddr.port == cluster.endpoint.port for c in process.net_connections("tcp"))


@pytest.fixture
def config():
    return msgspec.structs.replace(CONFIG, replicas=2, ranks_per_replica=4, fan_out=2)  # 0 - 1, 2; 1 - 3


def test_ranks_learn_each_others_addresses_through_their_replicas_first_rank(cluster):
    cluster.everyone(3)
    places = [(replica, position) for replica in range(2) for position in range(4)]
    cluster.until(lambda: [p for p in places if asks_the_store(cluster, *p)] == [(0, 0), (1, 0)])
    cluster.restart_store(0.5)
    cluster.kill(1, 3, 9)
    cluster.until(lambda: cluster.launcher.life(1) == 1)
    cluster.everyone(3)
    assert [cluster.launcher.life(r) for r in range(2)] == [0, 1]
    cluster.well()
