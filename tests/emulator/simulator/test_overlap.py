"""The simulator's Trainer sends buckets early, in a learned order, and sometimes withdraws them."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from .jobs import check, fault, job

pytestmark = pytest.mark.slow


def overlapping(*faults, habits=("second_pass",), **more):
    return job(*faults, script="trainer", habits=["overlap", *habits], replicas=2, samples=240, **more)


@pytest.mark.parametrize(("sums", "mode", "ranks"), [("ring", "tap", 2), ("ftar", "zeros", 1)])
def test_a_replica_returns_to_a_job_that_has_reordered_its_buckets(simulator, sums, mode, ranks):
    if sums == "ftar":
        pytest.importorskip("triton")
    crash = fault("crash", rank=[0, 0], point="compute.bucket", step=4)
    settings = {"ftar": {"sums": sums}, "catch_up": {"mode": mode}}
    check(simulator, overlapping(crash, settings=settings, ranks=ranks, until=14))


def test_a_replica_returns_while_ranks_lack_memory_and_free_their_buckets(simulator):
    crash = fault("crash", rank=[0, 1], point="compute.bucket", step=3)
    check(simulator, overlapping(crash, habits=["scarce_memory", "late_metric"], ranks=2, until=12))


@pytest.mark.parametrize(
    ("module", "take", "put"),
    [
        ("train.loop._overlap", "stale and not self._has_made_room", "stale and self._has_made_room"),
        ("train.loop._overlap", "self._buckets.sent.clear()", "pass"),
        ("driver.device.round_sums", "by_number(sums, self._orders[round])", "sums"),
    ],
)
def test_the_judge_notices_a_bucket_that_is_stale_or_misplaced(simulator, module, take, put):
    source = Path(find_spec(name := f"ftruntime.{module}").origin).read_text()
    assert source.count(take) == 1
    outcome = simulator.run(overlapping(until=6), {name: source.replace(take, put)})
    assert outcome.findings and "simulator" not in outcome.labels
