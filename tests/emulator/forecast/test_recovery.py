"""Tests that the cost models reproduce the published figures, each within 10 %."""

import pytest

from emulator.forecast.recovery import published_share, synchronous_share, whole_restart_seconds
from faultinject import draw_restart

MTBF, WARM = 18 * 60.0, 600.0


@pytest.mark.parametrize("gpus, seconds", [(16_384, 200), (22_528, 300), (65_536, 600), (98_304, 900)])
def test_cold_recovery_of_a_whole_job_takes_the_published_time(gpus, seconds):
    assert whole_restart_seconds(gpus, cold=True) == pytest.approx(seconds, rel=0.1)


def test_warm_recovery_takes_ten_minutes_at_the_largest_size():
    assert whole_restart_seconds(98_304, cold=False) == pytest.approx(600, rel=0.1)


def test_effective_training_time_matches_the_published_figure():
    assert synchronous_share(MTBF, whole_restart_seconds(98_304, cold=False)) == pytest.approx(0.44, rel=0.1)
    assert synchronous_share(MTBF, WARM) == pytest.approx(8 / 18, abs=0.01)
    assert (
        published_share(MTBF, WARM, 12)
        == pytest.approx((8 + 7 * 11 / 12) / 18)
        == pytest.approx(0.80, abs=0.01)
    )


def test_a_job_of_16k_gpus_trains_90_percent_as_published():
    assert synchronous_share(54 * 86_400 / 419, 212) == pytest.approx(0.90, abs=0.015)


@pytest.mark.parametrize("gap, restart, write", [(1080, 600, 30), (11_136, 212, 30), (600, 620, 5)])
def test_the_chosen_checkpoint_interval_is_optimal(gap, restart, write):
    best = synchronous_share(gap, restart, write)
    others = [synchronous_share(gap, restart, write, seconds) for seconds in range(10, 20_000, 10)]
    assert best == pytest.approx(max(others), abs=1e-3) and best >= max(others) - 1e-9


def test_a_job_that_fails_faster_than_it_recovers_trains_little():
    assert 0 < synchronous_share(300, 600) < 0.1 and published_share(10, 600, 12) == 0
    assert synchronous_share(0.1, 600) == 0


def test_a_restart_of_a_given_length_keeps_the_proportions_of_its_parts():
    drawn = draw_restart(8192, seed=1, replica=2, life=3)
    asked = draw_restart(8192, seed=1, replica=2, life=3, seconds=600)
    assert asked.seconds == pytest.approx(600, abs=0.01)
    assert asked.first_step / asked.seconds == pytest.approx(drawn.first_step / drawn.seconds, abs=1e-4)
