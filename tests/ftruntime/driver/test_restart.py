"""All replicas are lost at once: the job goes on from its newest checkpoint, once that can be read."""

import signal

import msgspec
import pytest

from .cluster import CONFIG, Cluster

pytestmark = pytest.mark.slow

EVERY = 4


@pytest.fixture
def cluster(tmp_path):
    config = msgspec.structs.replace(CONFIG, checkpoint_every=EVERY, checkpoints_kept=2)
    made = Cluster(tmp_path, config, more=lambda replica: {"checkpoints": tmp_path / "kept"})
    yield made
    made.close()


def recorded(cluster):
    return [] if cluster.head is None else list(cluster.head.checkpoints)


def kill_all(cluster):
    for replica in range(3):
        for position in range(2):
            cluster.kill(replica, position, signal.SIGKILL)


def said(folder, replica):
    return (folder / f"{replica}-0-1.err").read_text()


def rollback(cluster):
    """Wait until the job has gone back to a state that nobody held any more."""
    cluster.until(lambda: cluster.head.rollback is not None)
    return cluster.head.rollback


def test_after_the_loss_of_all_replicas_the_job_waits_until_its_torn_checkpoint_is_repaired(
    cluster, tmp_path
):
    cluster.until(lambda: len(recorded(cluster)) == 2 and cluster.step % EVERY == 2)
    (folder,) = (tmp_path / "kept").iterdir()
    (tmp_path / "hold-life-1").touch()
    kill_all(cluster)
    cluster.until(lambda: not cluster.leased)  # their last head has arrived before this
    older, newest = recorded(cluster)
    (shard,) = (folder / newest.name).glob("rank-00001.shard")
    whole = shard.read_bytes()
    shard.write_bytes(whole[:-1])  # torn: it must never be taken for whole
    (tmp_path / "hold-life-1").unlink()
    back = rollback(cluster)
    cluster.until(lambda: all("cannot read checkpoint" in said(tmp_path, replica) for replica in range(3)))
    assert back.from_step > back.to_step == cluster.step == newest.step
    assert recorded(cluster) == [older, newest]
    shard.write_bytes(whole)
    cluster.everyone(EVERY)
    cluster.until(lambda: not (folder / older.name).exists())  # newer ones are on record
    cluster.until(lambda: all((folder / c.name / "recorded.json").exists() for c in recorded(cluster)[:-1]))
    result, log = cluster.verdict()
    assert result.ok, "\n".join([*result.failures, *[str(r.first) for r in result.invariants.values()]])
    assert {e[8] for e in log if e[0] == "installed"} >= {"checkpoint"}
