"""Fills the disk during a checkpoint. Training must go on, and no partial checkpoint may count as
complete."""

import contextlib

import msgspec
import pytest

from ftruntime.observe import Observe
from ftruntime.stores.query import Connect, look
from tests.ftruntime.stores.disk import fill, small_disk
from tests.ftruntime.stores.served import TOKEN

from .cluster import CONFIG, Cluster

EVERY = 3
HOLD = f"hold-update-{2 * EVERY}"  # until the disk is full: later checkpoints would delete earlier ones
CONFIG = msgspec.structs.replace(CONFIG, ranks_per_replica=1, checkpoint_every=EVERY)


@pytest.fixture
def disk(tmp_path):
    with small_disk(tmp_path / "disk") as folder:
        yield folder


@pytest.fixture
def cluster(tmp_path, disk):
    more = {"checkpoints": disk, "observe": Observe(publish_s=0.1)}
    (tmp_path / HOLD).touch()
    made = Cluster(tmp_path, CONFIG, more=lambda replica: more)
    yield made
    made.close()


def failures(cluster):
    at = Connect(f"{cluster.endpoint.host}:{cluster.endpoint.port}", "job", TOKEN)
    return [failure["cause"] for failure in look(at)["failures"]]


def written(folder):
    """Checkpoints with any bytes on disk. None if a failed one is being deleted."""
    with contextlib.suppress(FileNotFoundError):
        return {path.parent.name for path in folder.glob("step-*/*") if path.stat().st_size}


@pytest.mark.slow
def test_training_survives_a_full_disk_and_checkpoints_resume_when_there_is_room(cluster, disk):
    cluster.until(lambda: cluster.head is not None and cluster.head.checkpoints)
    before, ballast = cluster.head.checkpoints[-1], fill(disk)
    (cluster.folder / HOLD).unlink()
    cluster.until(lambda: any("No space left on device" in cause for cause in failures(cluster)))
    full = cluster.head.checkpoints
    cluster.everyone(2 * EVERY)
    assert cluster.head.checkpoints == full, "what has no room is not on record"
    (folder,) = (path for path in disk.iterdir() if path.is_dir())
    assert before in full
    cluster.until(lambda: written(folder) == {c.name for c in full})  # nor is half of it left
    ballast.unlink()
    cluster.until(lambda: cluster.head.checkpoints[-1].step > full[-1].step)
    result, _ = cluster.verdict()
    assert result.ok, "\n".join(result.failures)
