import pytest
from hypothesis import given, settings

from faultinject import JobShape
from faultinject.strategies import run_schedules


@pytest.mark.parametrize("mock_gpu", ["h100:8", ""], ids=["mock", "real"])
@settings(max_examples=20, deadline=None, derandomize=False, print_blob=True)
@given(schedule=run_schedules(JobShape(replicas=3, ranks_per_replica=1)))
def test_training_keeps_the_guarantees(crashtest, mock_gpu, schedule):
    # This fails unless 2PC consistency, catch-up convergence and exactly-once data hold.
    crashtest("train.py", faults=schedule, mock_gpu=mock_gpu)
