"""Real processes with a constant batch: survivors add the samples of the dead to the gradients they have."""

import msgspec
import numpy as np
import pytest

from .cluster import CONFIG
from .toy import Tokens, Toy

pytestmark = pytest.mark.slow


@pytest.fixture
def config():
    return msgspec.structs.replace(CONFIG, ranks_per_replica=1, batch="constant")


def test_constant_batch_sums_equal_those_of_one_process_that_trains_all_samples(cluster):
    cluster.everyone(3)
    cluster.fault("crash", 1)
    (cluster.folder / "crash-1-0").touch()  # before its gradient: between rounds nothing would be added
    cluster.until(lambda: cluster.launcher.life(1) == 1)
    cluster.everyone(3)
    result, log = cluster.verdict()
    assert result.ok and result.invariants["constant_batch"].checked, result.failures
    assert any(e[0] == "computed" and sum(count for *_, count in e[8]) == 2 for e in log)
    toy, plan = Toy(0), cluster.head.plan
    for step, applied in enumerate(e for e in log if e[0] == "applied" and e[2] == 0):
        samples = [(3 * (step % 2) + r, 4 * (step // 2) + i) for r in range(3) for i in range(4)]
        tokens = b"".join(Tokens().tokens(*sample) for sample in samples)
        sums = [toy.gradient(bucket, tokens) for bucket in range(2)]
        np.testing.assert_allclose(applied[9], sums, atol=0.01)
        toy.apply(sums, plan, ())
