"""One real process of three replicas computes a wrong bit in every gradient, and then another one once."""

import msgspec
import pytest

from ftruntime.protocol.config import CatchUp

from .cluster import CONFIG
from .replay import replay

pytestmark = pytest.mark.slow


@pytest.fixture
def config():
    """A tap of one chunk at a time is still under way when its round is applied."""
    more = {"recompute_every": 1, "served_rounds": 8, "catch_up": CatchUp(tap_chunks=1)}
    return msgspec.structs.replace(CONFIG, ranks_per_replica=1, duplicate_every=1, **more)


def test_a_rank_with_wrong_gradients_exits_before_a_commit_and_rejoins(cluster):
    cluster.fault("faulty_gpu", 1, 0)
    (cluster.folder / "miscompute-1-0").touch()
    said = cluster.folder / "1-0-0.err"
    cluster.until(lambda: said.exists() and "silent corruption" in said.read_text())
    (cluster.folder / "miscompute-1-0").unlink()
    cluster.everyone(4)
    assert "rank 0 of replica 1 differs in the recomputed gradient of bucket 0" in said.read_text()
    assert [cluster.launcher.life(r) for r in range(3)] == [0, 1, 0]
    cluster.fault("faulty_gpu", 2, 0)
    (cluster.folder / "miscompute_once-2-0").touch()
    cluster.until(lambda: cluster.launcher.life(2) == 1)
    cluster.everyone(4)
    assert "two passes over the same samples differ" in (cluster.folder / "2-0-0.err").read_text()
    result, log = cluster.verdict()
    assert result.ok, result.failures
    digests = replay(log, cluster.config)
    assert all(digests[e[5], e[4]] == e[15] for e in log if e[0] == "applied")
