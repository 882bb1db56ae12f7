"""Real processes whose register is in an etcd that dies under them."""

import contextlib
import json
import re
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from faultinject.checker import check
from faultinject.checker.reader import LogReader
from faultinject.first_entry import meta_of
from faultinject.journals.merge import Logs, merge
from faultinject.journals.run_log import framed
from fthsdp.commands.status import status
from fthsdp.commands.tell import tell
from ftruntime.observe import Observe
from tests.ftruntime.stores.etcd import needs_etcd
from tests.ftruntime.stores.served import TOKEN

from .cluster import Cluster
from .hosts import EtcdHost

pytestmark = [needs_etcd, pytest.mark.slow]


@pytest.fixture
def cluster(tmp_path):
    made = Cluster(tmp_path, more=lambda replica: {"observe": Observe(publish_s=0.1)}, host=EtcdHost)
    yield made
    made.close()


def _status(cluster):
    reported = CliRunner().invoke(status, [str(cluster.where), "--json"], env={"FTHSDP_TOKEN": TOKEN})
    assert reported.exit_code == 0, reported.output
    return json.loads(reported.output)


def _verdict(cluster):
    """Judge the logs in the order of ``fthsdp check``, which does not trust the times of etcd's heads."""
    cluster.close()
    journals = {path.name: list(LogReader(path)) for path in sorted(cluster.journals.glob("*.log"))}
    own = journals.pop("test.log")
    noted = [entry for entry in own if entry[0] in ("fault", "heal")]
    launcher, clock = [entry for entry in own if entry not in noted], frozenset({"monotonic"})
    logs = Logs(cluster.store.heads(), [*journals.values()], launcher, [], frozenset(), clock, clock)
    merged = merge(logs)
    if merged.timed:  # otherwise the outages have no place, and no duration is judged
        merged = merged._replace(entries=sorted([*merged.entries, *noted], key=lambda entry: entry[1]))
    return check(framed(merged, meta_of(cluster.config)))


@pytest.mark.parametrize("clock_step_s", [0.0, 0.02])
def test_a_job_trains_on_after_its_etcd_was_full_and_died(cluster, monkeypatch, clock_step_s):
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
    wall_clock = time.time  # etcd's heads have times of this clock, which NTP may step
    monkeypatch.setattr(time, "time", lambda: wall_clock() + clock_step_s)
    result = _verdict(cluster)
    assert result.ok, "\n".join([*result.failures, *[str(r.first) for r in result.invariants.values()]])
    assert result.steps_committed >= 6 and result.invariants["single_lineage"].checked


def test_an_operator_saves_goes_back_forgets_stops_and_continues_through_etcd(tmp_path):
    places = {"FTHSDP_CHECKPOINTS": str(tmp_path / "saved"), "FTHSDP_JOURNALS": str(tmp_path / "journals")}
    settings = {"observe": Observe(publish_s=0.1), "checkpoints": tmp_path / "saved"}
    cluster = Cluster(tmp_path, more=lambda replica: settings, host=EtcdHost)

    def order(*words):
        """Give an order from another thread, because the launcher runs on this one."""
        words = [str(cluster.where), *map(str, words)]
        given = operator.submit(CliRunner().invoke, tell, words, env={"FTHSDP_TOKEN": TOKEN, **places})
        cluster.until(given.done)
        assert given.result().exit_code == 0, given.result().output
        return given.result().output

    with contextlib.closing(cluster), ThreadPoolExecutor(1) as operator:
        cluster.everyone(3)
        saved = int(re.search(r"step (\d+) is saved", order("save", "--keep"))[1])
        cluster.steps(4)
        assert "are skipped" in order("skip", saved + 1, saved + 2)
        order("go-back", saved)
        cluster.until(lambda: cluster.head.rollback is not None and cluster.step > saved + 3)
        assert cluster.head.rollback.to_step == saved and cluster.head.steering.skips
        order("stop", 100_000)
        assert "without an end" in order("continue")
        assert "its initial state" in order("forget", saved)
        last = int(order("stop").split()[-1])
        cluster.until(lambda: not cluster.launcher.busy)
        assert cluster.step == last and cluster.head.finished
