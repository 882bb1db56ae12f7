"""A GradScaler has the plain loop's scale at all replicas, also if one overflows while another catches up."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from .jobs import check, fault, job

pytestmark = pytest.mark.slow


def scaled(ranks=1, **settings):
    crash = fault("crash", rank=[0, 0], point="compute.bucket", step=2)
    options = {"replicas": 2, "ranks": ranks, "until": 20, "samples": 240, "fetch_s": 4.0}
    settings["max_skipped"] = 1
    return job(crash, script="trainer", habits=["overlap", "scaler"], settings=settings, **options)


@pytest.mark.parametrize(("sums", "mode", "ranks"), [("ring", "tap", 2), ("ftar", "zeros", 1)])
def test_a_replica_catches_up_through_overflows_of_which_nobody_warns(simulator, sums, mode, ranks):
    if sums == "ftar":
        pytest.importorskip("triton")
    outcome = check(simulator, scaled(ranks, ftar={"sums": sums}, catch_up={"mode": mode}))
    assert not outcome.unexamined and not [line for line in outcome.log if "finite" in line]


@pytest.mark.parametrize(
    ("take", "put"),
    [
        (", *filter(None, [self.scaler])]", "]"),
        ("return OVERFLOW", "pass"),
        # A replica that replays an overflow takes it for a sound step.
        (
            "is_finite=not update.skipped",
            "not update.skipped or self.address[0] not in plan.ranges_by_replica()",
        ),
    ],
)
def test_the_judge_notices_a_scale_that_is_lost_or_an_overflow_that_ends_the_job(simulator, take, put):
    source = Path(find_spec(name := "ftruntime.train.state.trainee").origin).read_text()
    assert source.count(take) == 1
    outcome = simulator.run(scaled(), {name: source.replace(take, put)})
    assert outcome.findings and "simulator" not in outcome.labels
