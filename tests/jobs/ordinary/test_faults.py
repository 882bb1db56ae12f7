"""Ordinary jobs, with default timeouts, train the rows and weights of their stock runs through faults.

Starts take most of the time, so each job runs once for each number of replicas, and meets all faults in turn.
One test judges it, because tests that share a job may go to different workers, each of which would run it.
"""

import pytest
from click.testing import CliRunner

from fthsdp.cli import main
from tests.timeouts import unless_starved

from .jobs import NAMES, STEPS, TOLERANCES, ConvertedJob, distance, rows_by_step, run_stock

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("name", NAMES)
def test_a_job_trains_as_its_stock_run_through_faults(name, replicas, tmp_path, monkeypatch):
    stock = tmp_path / "stock"
    run_stock(name, replicas, stock)
    monkeypatch.setenv("WITNESS_BUCKETS", "1")
    with ConvertedJob(name, replicas, tmp_path / "converted") as job:
        job.launch()
        costs = {fault: job.cost_of(fault) for fault in ("stall", "hang", "requeue", "kill")}
        job.finish()
    print(costs)

    rows = rows_by_step(stock)
    assert sorted(rows) == list(range(STEPS))
    assert rows_by_step(job.folder) == rows
    assert distance(name, stock, job.folder) < TOLERANCES[name]

    guarantees = CliRunner().invoke(main, ["check", str(job.folder / "run")])
    assert guarantees.exit_code == 0, guarantees.output

    only_the_first, everyone = [1, 0][:replicas], [1, 1][:replicas]  # the restarts of each replica
    with unless_starved():
        restarts = [costs[fault].restarts for fault in ("hang", "requeue", "kill")]
        assert restarts == [only_the_first, everyone, only_the_first]
    assert [costs[fault].lost_steps for fault in ("stall", "hang", "requeue")] == [0, 0, 0]
    # A kill loses steps only without another replica, and only unsaved ones.
    restored = [end for start, end in job.rollbacks if end < start]
    assert restored == ([job.requeued_at] if replicas == 1 else [])

    if name in ("pretraining", "finetuning"):  # which have no FSDP
        assert len(set((job.folder / "early").read_text().split())) > STEPS // 2
