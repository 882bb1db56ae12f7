"""A real rank becomes slower than the timeouts allow: it is named, and stops costing the others rounds."""

import msgspec
import pytest

from emulator.virtual.workers.ports import free_port
from ftruntime.observe import Observe
from tests.ftruntime.driver.cluster import CONFIG, Cluster, hasty

from .test_live import _log, _look, _metric

pytestmark = pytest.mark.slow


@pytest.fixture
def job(tmp_path):
    ports = [free_port(), free_port()]

    def more(replica):
        log = str(tmp_path / f"log-{replica}.jsonl")
        return {"observe": Observe(log=log, metrics_port=ports[replica], publish_s=0.1)}

    config = msgspec.structs.replace(CONFIG, replicas=2, ranks_per_replica=1, stragglers="ease")
    cluster = Cluster(tmp_path, hasty(config), pause=0.1, more=more)
    cluster.ports = ports
    yield cluster
    cluster.close()


@pytest.mark.real_time
def test_status_metrics_and_log_name_a_straggler_and_the_others_train_on(job):
    job.everyone(9)
    job.fault("slow", 1)
    (job.folder / "slow-1-0").touch()
    job.until(lambda: "the job is faster without" in (job.folder / "1-0-0.err").read_text())
    job.steps(1)
    closed = job.head.round - job.step
    job.steps(15)
    assert job.head.round - job.step == closed and job.contributors() == {0}
    healthy, slow = _look(job)["replicas"]
    assert not healthy["cause"] and slow["cause"].startswith("straggler: replica 1 computes")
    assert [_metric(job, replica, "fthsdp_straggler") for replica in (0, 1)] == [0, 1]
    assert _metric(job, 1, "fthsdp_compute_seconds") >= 4
    assert any(line["event"] == "slow" for line in _log(job, 1))
    result, _ = job.verdict()
    assert result.ok, result.failures
