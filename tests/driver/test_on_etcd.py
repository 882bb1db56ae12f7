"""Real processes whose register is in an etcd that dies under them."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from fthsdp.commands.status import status
from ftruntime.observe import Observe
from tests.stores.etcd import needs_etcd
from tests.stores.served import TOKEN

from .cluster import Cluster
from .hosts import EtcdHost

pytestmark = [needs_etcd, pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture
def cluster(tmp_path):
    made = Cluster(tmp_path, more=lambda replica: {"observe": Observe(publish_s=0.1)}, host=EtcdHost)
    yield made
    made.close()


def _status(cluster):
    reported = CliRunner().invoke(status, [str(cluster.where), "--json"], env={"FTHSDP_TOKEN": TOKEN})
    assert reported.exit_code == 0, reported.output
    return json.loads(reported.output)


def test_a_job_trains_on_after_its_etcd_was_full_and_died(cluster):
    cluster.everyone(3)
    cluster.fault("store_away", 0)
    cluster.store.set_full(True)
    cluster.until(lambda: "database space exceeded" in cluster.story())
    full = _status(cluster)
    assert full["status"] == "stalled" and "database space exceeded" in full["waits"][-1]
    cluster.store.set_full(False)
    cluster.heal("store_away", 0)
    cluster.everyone(3)
    cluster.restart_store(1.0)
    cluster.everyone(3)
    cluster.until(lambda: [r["state"] for r in _status(cluster)["replicas"]] == ["up"] * 3)
    assert [cluster.launcher.life(r) for r in range(3)] == [0, 0, 0], cluster.story()
    result, _ = cluster.verdict()
    assert result.ok, "\n".join([*result.failures, *[str(r.first) for r in result.invariants.values()]])
    assert result.steps_committed >= 6 and result.invariants["single_lineage"].checked
