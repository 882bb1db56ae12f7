"""One real process of three replicas computes an infinite gradient: the step is tried again without it."""

import msgspec
import pytest

from .cluster import CONFIG

pytestmark = pytest.mark.slow


@pytest.fixture
def config():
    return msgspec.structs.replace(CONFIG, not_finite="exclude")


def test_the_replica_with_an_infinite_gradient_is_excluded_and_its_samples_are_kept(cluster):
    cluster.everyone(3)
    cluster.fault("inf_gradient", 1, 1)
    cluster.heads.clear()
    (cluster.folder / "overflow-1-1").touch()
    cluster.until(lambda: {0, 2} in ({m.replica for m in head.plan.contributors} for head in cluster.heads))
    cluster.everyone(3)
    assert [cluster.launcher.life(r) for r in range(3)] == [0, 0, 0], cluster.story()
    cluster.well()
