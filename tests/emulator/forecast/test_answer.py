"""Tests the GO or NO-GO verdict on constructed runs. Each acceptance criterion can turn it."""

import ast
import re
from random import Random

import msgspec
import pytest

from emulator.forecast.answer import answer
from emulator.forecast.capacity import capacity
from emulator.forecast.compare import parts, systems
from emulator.forecast.emulated import away_seconds
from emulator.forecast.first_screen import headline
from emulator.forecast.job import changed
from emulator.forecast.job_file import read_job
from emulator.forecast.spread import Spread, each_costs, share_left

from .made_up import GOOD, PAPER, ROOT, run


def _answer(*runs, job=PAPER, drill=None):
    return answer(job, capacity(job), runs, drill or run())


def test_a_good_job_is_a_go():
    found = _answer(*GOOD)
    assert found.go and not found.reasons
    assert found.effective.mean == pytest.approx(0.95 * (1 - 0.03108 / 20)) and found.effective.low > 0.94
    assert sum(found.lost.values()) + found.effective.mean == pytest.approx(1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "runs, drill, reason",
    [
        ([run(0, 0.90), run(1, 0.91)], None, "goodput: 90.4%"),
        ([run(0, 0.92), run(1, 0.97)], None, "set run.seeds to 8"),
        ([*GOOD, run(3, stall=200.0)], None, "longest stall: training paused for at most 200 s"),
        ([*GOOD, run(3, rolled_back=2)], None, "lost steps: 2 committed steps"),
        ([*GOOD, run(3, failures=["agreement: violated"])], None, "safety: seed 3: agreement: violated"),
        (GOOD, run(failures=["fencing: violated"]), "safety: drill: fencing: violated"),
    ],
)
def test_each_missed_criterion_gives_a_no_go_with_its_reason(runs, drill, reason):
    found = _answer(*runs, drill=drill)
    assert not found.go and reason in " ".join(found.reasons)


@pytest.mark.parametrize(("end", "inwards"), [("low", 1e-6), ("high", -1e-6)])
def test_the_first_line_shows_a_threshold_that_lies_within_the_interval(end, inwards):
    def first_line(threshold):
        return headline(_answer(*GOOD, job=changed(PAPER, "accept.effective_training_time", threshold)))

    edge = getattr(_answer(*GOOD).effective, end)
    line = first_line(edge + inwards)
    threshold, _, low, high = map(float, re.findall(r"([\d.]+)%(?! CI)", line))
    assert "sample is too small" in line and low < threshold < high
    assert "sample" not in first_line(edge - inwards)


def test_published_failure_rates_reproduce_the_published_figures():
    synchronous, memory, published, limit, ours = systems(PAPER, 0.95, 0.04, 0.0)
    assert synchronous.effective == pytest.approx(0.44, rel=0.1)
    assert published.effective == pytest.approx(0.80, rel=0.1)
    assert (limit.effective, limit.away, ours.effective) == pytest.approx((0.96, ours.away, 0.95))
    assert synchronous.effective < memory.effective < published.effective < limit.effective
    for each in (synchronous, memory, published, limit, ours):
        assert each.source
        assert each.effective + each.stalled + each.away == pytest.approx(1)


def test_a_restart_takes_what_was_published_for_the_size_of_the_job():
    small = read_job(ROOT / "examples/jobs/workstation.yaml")
    assert 200 < away_seconds(small) < 250
    large = changed(PAPER, "failures.restart_seconds", None)
    assert away_seconds(large) == pytest.approx(600, rel=0.05)


def test_slow_storage_makes_checkpoints_expensive():
    usual, slow = (
        systems(changed(PAPER, "checkpoints.storage_gbytes", speed), 0.95, 0.04, 0.0)[0].effective
        for speed in (2000.0, 100.0)
    )
    assert usual == pytest.approx(0.449, abs=0.001) and slow < 0.3


def test_the_parts_of_the_published_stall_add_up():
    assert sum(part.published for part in parts(GOOD)) == 180
    assert parts(GOOD)[0].ours == pytest.approx(0.01 * 1080)


def test_each_claimed_saving_names_an_existing_test():
    named = [part.test for part in parts(GOOD) if part.test]
    assert len(named) >= 4
    for name in named:
        file, _, test = name.partition(":")
        assert test in {
            node.name for node in ast.parse((ROOT / file).read_text()).body if hasattr(node, "name")
        }


def test_the_cost_of_a_failure_does_not_depend_on_the_number_of_failures():
    assert each_costs([50, 100, 150], [1, 2, 3]).mean == each_costs([50], [1]).mean == 50


def test_fewer_failures_give_a_wider_confidence_interval():
    costs = [each_costs([50.0 * n] * runs, [n] * runs) for runs, n in ((1, 1), (1, 4), (4, 4), (20, 100))]
    halves = [max(cost.high - cost.mean, cost.mean - cost.low) for cost in costs]
    assert halves == sorted(halves, reverse=True)
    assert halves[0] > 500 and halves[1] > 50 and 0 < halves[3] < 2


def test_the_confidence_interval_contains_the_true_value():
    """Failures whose costs are distributed exponentially: some cost hardly anything, some a lot."""
    rng, held = Random(1), 0
    for _ in range(400):
        struck = [rng.randrange(1, 5) for _ in range(3)]
        found = each_costs([sum(rng.expovariate(0.02) for _ in range(times)) for times in struck], struck)
        held += found.low <= 50 <= found.high
    assert held > 370


def test_the_effective_training_time_stays_between_zero_and_one():
    found = share_left(Spread(50.0, -1.0, 120.0), 100.0)
    assert (found.low, found.mean, found.high) == (0, 0.5, 1)


def test_an_answer_can_be_read_back():
    found = _answer(*GOOD)
    assert msgspec.json.decode(msgspec.json.encode(found), type=type(found)) == found
