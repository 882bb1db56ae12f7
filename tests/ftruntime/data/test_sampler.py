"""The forecast of a replica's samples follows the ledger."""

from ftruntime.data.sampler import upcoming
from tests.ftruntime.train.feeds.jobs import CONFIG, STREAMS, make_plan

START = (0,) * STREAMS


def test_the_forecast_matches_the_next_plans():
    plan = make_plan(1, 0, START, [0, 2])
    forecast = upcoming(CONFIG, 2, plan)
    for step in range(1, 9):
        plan = make_plan(step + 1, step, plan.result().ledger, [0, 2])
        assert next(forecast) == plan.ranges_by_replica()[2]


def test_a_replica_that_does_not_contribute_has_no_forecast():
    assert list(upcoming(CONFIG, 0, make_plan(1, 0, START, [1, 2]))) == []
