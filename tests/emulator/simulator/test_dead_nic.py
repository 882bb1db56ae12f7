"""Only the RDMA network fails, while ranks, nodes and the store still reach each other.

The judge does not know of this fault. So it reports the stalls, and ends a history at the first restart.
"""

import json
import re
from contextlib import closing

import pytest

from emulator.simulator.client import Simulator
from emulator.simulator.reduce import story

from .jobs import job, restarted, times_of

pytestmark = pytest.mark.slow
COSTS = {"convergence", "downtime", "stall"}


class DeadNics(Simulator):
    def __init__(self, folder):
        super().__init__()
        self.outage = folder / "outage.json"
        self.server = ("tests.emulator.simulator.dead_nic_server", str(self.outage))

    def train(self, dead_hosts, until_s=1e6, settings=(), until=40, **shape):
        """Run a job of three replicas, whose first node is on host 3."""
        self.outage.write_text(json.dumps([[f"host-{number}" for number in dead_hosts], until_s]))
        settings = {"catch_up": {"mode": "zeros"}, "ftar": {"sums": "ftar"}, **dict(settings)}
        return self.run(job(settings=settings, way="nodes", replicas=3, step_s=3, until=until, **shape))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    pytest.importorskip("triton")
    with closing(DeadNics(tmp_path_factory.mktemp("outage"))) as made:
        yield made


@pytest.mark.parametrize("shape", [{"ranks": 2, "hosts": 2}, {"settings": {"min_replicas": 3}}])
def test_only_the_host_with_the_dead_nic_is_replaced(site, shape):
    outcome = site.train([3], spares=2, **shape)
    assert re.findall(r"keeps failing on host (\S+)", story(outcome)) == ["host-3"], story(outcome)
    assert len(restarted(outcome)) == 1 and set(outcome.labels) <= {*COSTS, "restart"}


@pytest.mark.parametrize(
    ("dead_hosts", "until_s", "spares"),
    [([3], 45, 1), ([3, 4, 5, 6], 100, 1), ([3], 100, 0)],
    ids=["short", "the whole switch", "no spare"],
)
def test_all_replicas_train_again_after_an_outage_without_a_restart(site, dead_hosts, until_s, spares):
    outcome = site.train(dead_hosts, until_s, spares=spares, until=int(0.75 * until_s))
    assert not restarted(outcome) and set(outcome.labels) <= COSTS, story(outcome)
    assert until_s < max(times_of(outcome, "3 of 3 replicas")) < outcome.virtual_s - 10, story(outcome)
