"""A bit flips in the parameters of one real process of three replicas, and nobody is told."""

import msgspec
import pytest

from .cluster import CONFIG
from .replay import replay

pytestmark = pytest.mark.slow


@pytest.fixture
def config():
    return msgspec.structs.replace(CONFIG, compare_every=1)


def test_a_replica_with_a_flipped_bit_is_named_and_returns_with_the_others_state(cluster):
    cluster.everyone(3)
    cluster.fault("corrupt_parameter", 1, 1)
    (cluster.folder / "flip-1-1").touch()
    cluster.until(lambda: cluster.launcher.life(1) == 1)
    cluster.everyone(4)
    assert [cluster.launcher.life(r) for r in range(3)] == [0, 1, 0], "nobody else has left"
    said = (cluster.folder / "1-1-0.err").read_text()
    assert "rank 1 of replica 1 differs in parameters at step" in said
    assert "from 2 of 3 replicas; it asks to be restarted" in said
    result, log = cluster.verdict()
    assert result.ok, result.failures
    assert result.corruptions_seen
    digests = replay(log, cluster.config)
    applied = [entry for entry in log if entry[0] == "applied"]
    wrong = {tuple(e[2:5]) for e in applied if digests[e[5], e[4]] != e[15]}
    assert wrong == {(1, 1, 1)}, "what it had computed from there has changed no other state"
    assert {tuple(e[2:5]) for e in applied} > {(1, 2, 1)}, "its next life trains from what it was given"
