"""The Kubernetes example, on pods that share nothing but a real S3 server."""

import json
import re

import pytest

from tests.ftruntime.checkpoints.s3 import needs_s3

from .pods import made_cloud

SHARDS = 4


def lose_a_worker(cloud, victim):
    replica = victim.replica()
    with cloud.restarting(replica):
        victim.crash(silently=True)
        new = cloud.add_node()
    assert f"attributed to host {victim.name}" in cloud.output
    assert max(map(int, re.findall(rf"{new.name} seeks row (\d+)", cloud.output))) >= 10
    status, printed = cloud.operate("status")
    assert status == 0 and new.name in printed and "does not answer" in printed, printed
    assert "lost_host" in printed, printed
    status, printed = cloud.operate("check")
    assert status == 2 and f"{cloud.disk}/run/node-" in printed, printed
    return new


def lose_the_launcher(cloud):
    step = cloud.step
    cloud.launcher.crash(silently=True)
    cloud.add_launcher()
    cloud.all_train()
    assert cloud.head.chain[0].step >= step - 1, "the ranks have saved what they knew to be committed"


def cut_off_the_launcher(cloud, node):
    """It keeps one replica, which cannot know of the new launcher until the network heals."""
    old, step = cloud.launcher, cloud.step
    cloud.plug("island", old, node)
    new = cloud.add_launcher()
    cloud.until(lambda: cloud.head is not None and cloud.step > cloud.head.chain[0].step)
    first = cloud.head.chain[0]
    assert first.step >= step - 1 and old.process.poll() is None
    cloud.plug("switch", old, node)
    assert cloud.exit_status(old.process) == 1 and f"a launcher on {new.name} has taken over" in cloud.output
    cloud.all_train()
    assert (cloud.head.chain[0], cloud.head.epoch, cloud.head.rollback) == (first, 1, None)


def evict_all(cloud, nodes):
    """Kubernetes makes the new pods while the old ones still save."""
    old, step = [cloud.launcher, *nodes], cloud.step
    for pod in old:
        pod.evict()
    new = [cloud.add_launcher(), cloud.add_node(), cloud.add_node()]
    assert [cloud.exit_status(pod.process) for pod in old] == [1, 1, 1]
    cloud.all_train()
    saved = int(re.findall(r"the job has stopped, and step (\d+) is saved", cloud.output)[-1])
    assert cloud.head.chain[0].step == saved >= step
    return new


@needs_s3
@pytest.mark.real_time
@pytest.mark.timeout(2400)
def test_each_sample_is_trained_once_through_lost_workers_and_launchers(tmp_path):
    with made_cloud(tmp_path) as cloud:
        cloud.add_launcher()
        nodes = [cloud.add_node(), cloud.add_node()]
        cloud.all_train()
        cloud.all_train(7)
        nodes[0] = lose_a_worker(cloud, nodes[0])
        lose_the_launcher(cloud)
        cut_off_the_launcher(cloud, nodes[1])
        pods = evict_all(cloud, nodes)
        assert cloud.operate("tell", "stop")[0] == 0
        assert [cloud.exit_status(pod.process) for pod in pods] == [0, 0, 0], cloud.diagnosis()
        counted, changed = json.loads(re.findall(r"^trained (.*)", cloud.output, re.MULTILINE)[-1])
        assert counted == changed and len(counted) == sum(cloud.head.plan.base.ledger)
        for shard in range(SHARDS):
            rows = [row for row in counted if row % SHARDS == shard]
            assert rows == list(range(shard, rows[-1] + 1, SHARDS))
