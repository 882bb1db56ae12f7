"""The benchmark of goodput counts stalls, repeated steps and missing replicas."""

import pytest

from benchmarks.comparison.goodput_trial import Commit, lost_s


@pytest.mark.parametrize(
    ("later", "seconds"),
    [
        pytest.param([(2, 6, 1), (4, 7, 1)], 0, id="no fault"),
        pytest.param([(22, 6, 1), (24, 7, 1)], 20, id="stall"),
        pytest.param([(2, 6, 0.5), (4, 7, 0.5), (6, 8, 1)], 2, id="half of the replicas"),
        pytest.param([(2, 6, 1), (14, 5, 1), (16, 6, 1), (18, 7, 1)], 14, id="restart and rollback"),
    ],
)
def test_lost_time_with_steps_of_two_seconds(later, seconds):
    assert lost_s([Commit(0, 5, 1), *(Commit(*one) for one in later)], 2) == seconds
