"""Ordinary jobs, with default timeouts, train the rows and weights of their stock runs through faults.

Starts take most of the time, so each job runs once for each number of replicas, and meets all faults in turn.
"""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from fthsdp.cli import main

from .jobs import ARGUMENTS, STEPS, TOLERANCES, ConvertedJob, distance, rows_by_step, run_stock

pytestmark = pytest.mark.real_time


@pytest.fixture(scope="module", params=[f"{name}-{replicas}" for name in ARGUMENTS for replicas in (1, 2)])
def run(request, tmp_path_factory):
    name, replicas = request.param[:-2], int(request.param[-1])
    folder = tmp_path_factory.mktemp(request.param)
    run_stock(name, replicas, folder / "stock")
    with ConvertedJob(name, replicas, folder / "converted") as job:
        job.launch()
        costs = {fault: job.cost_of(fault) for fault in ("stall", "hang", "requeue", "kill")}
        job.finish()
    print(costs)
    return SimpleNamespace(name=name, replicas=replicas, costs=costs, stock=folder / "stock", job=job)


def test_a_stall_of_the_storage_loses_no_step(run):
    assert run.costs["stall"].lost_steps == 0


def test_a_hang_loses_no_step_and_restarts_only_its_replica(run):
    assert run.costs["hang"] == (0, [1, 0][: run.replicas])


def test_a_requeue_loses_no_step(run):
    assert run.costs["requeue"] == (0, [1, 1][: run.replicas])


def test_a_kill_loses_steps_only_without_another_replica_and_only_unsaved_ones(run):
    assert run.costs["kill"].restarts == [1, 0][: run.replicas]
    restored = [end for start, end in run.job.rollbacks if end < start]
    assert restored == ([run.job.requeued_at] if run.replicas == 1 else [])


def test_each_step_trains_the_rows_of_the_stock_run(run):
    expected = rows_by_step(run.stock)
    assert sorted(expected) == list(range(STEPS))
    assert rows_by_step(run.job.folder) == expected


def test_the_exported_weights_are_those_of_the_stock_run(run):
    assert distance(run.name, run.stock, run.job.folder) < TOLERANCES[run.name]


def test_the_journals_show_that_the_guarantees_held(run):
    result = CliRunner().invoke(main, ["check", str(run.job.folder / "run")])
    assert result.exit_code == 0, result.output
