"""Hosts that do not share their checkpoints' folder are refused, and no others are."""

import os
import sys
from contextlib import nullcontext

import pytest
import torch

from ftruntime.checkpoints.catalogue import damage, recorded, step_in, sums_of
from ftruntime.train.checkpoints import _shared_folder
from tests.ftruntime.forked_jobs import run_job
from tests.ftruntime.train.scripts import network, train
from tests.processes import Processes, free_port, free_port_pair

pytestmark = pytest.mark.forks

# Each host has a working directory of its own, in which "disk" is a folder or a link.
SCRIPT = """
import errno, os, sys, time, torch
from pathlib import Path
from fthsdp import Trainer
from ftruntime.health import limits
from ftruntime.train.checkpoints import _shared_folder
from tests.ftruntime.train.scripts import loader, loss_of, network

habit, stat = sys.argv[1], os.stat
hidden = ["sums-1", *["probe-"] * (habit == "late")]

def late_stat(path, **more):
    found = stat(path, **more)
    if any(name in str(path) for name in hidden) and time.time() < found.st_mtime + 20:
        raise FileNotFoundError(errno.ENOENT, "cached", path)
    return found

def full(event, arguments):
    if event == "open" and "probe-" in str(arguments[0]):
        raise OSError(errno.ENOSPC, "No space left on device")

if "late" in habit:
    os.stat, listdir = late_stat, os.listdir
    os.listdir = lambda *folder: [name for name in listdir(*folder) if name != "sums-1.json"]
else:
    _shared_folder.LATE_S = 1.0
if habit == "unmounted":  # the last save would be retried for ten minutes
    limits.HANG_S, os.environ["FTHSDP_HANG_SECONDS"] = 1.0, "0"
if habit == "full":
    sys.addaudithook(full)
model, saves = network(), {"save_last": False} if habit == "no saves" else {"save_every": 50}
job = Trainer(model, torch.optim.AdamW(model.parameters()), loader(), **saves)
for step in job.steps(3):
    print("has begun")
    if habit == "unmounted" and step.number == 2 and job.me.position:
        Path("disk").unlink()
    for x, y in step:
        step.backward(loss_of(model, x, y))
"""


def on_two_hosts(folder, habit, is_shared):
    """Return the statuses, the output and the steps that count as saved, which must be intact."""
    (folder / "train.py").write_text(SCRIPT)
    (disk := folder / "0" / "disk").mkdir(parents=True)
    (folder / "1").mkdir()
    if is_shared:
        (folder / "1" / "disk").symlink_to(disk)
    sizes = {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    with Processes(folder, FTHSDP_CHECKPOINTS="disk", **sizes, **meeting) as job:
        for rank in "01":
            job.working_directory = folder / rank
            job.start(sys.executable, "../train.py", habit, RANK=rank)
        statuses = job.statuses()
    assert not any(disk.glob("probe-*")) and not any(map(damage, recorded(disk)))
    return statuses, job.output, list(map(step_in, recorded(disk)))


@pytest.mark.slow
def test_hosts_with_disks_of_their_own_are_refused_before_the_first_step(tmp_path):
    statuses, output, _ = on_two_hosts(tmp_path, "usual", is_shared=False)
    assert statuses == [2, 2] and "all hosts must share" in output and "has begun" not in output, output
    assert "save_last=False" in output  # the habit "no saves" follows that advice


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["late", "late shards", "full", "no saves"])
def test_an_honest_job_trains_and_waits_only_for_a_late_file(tmp_path, habit):
    statuses, output, saved = on_two_hosts(tmp_path, habit, is_shared=habit != "no saves")
    assert (statuses, saved) == ([0, 0], [] if habit == "no saves" else [3]), output
    assert output.count("waiting up to") == (habit == "late"), output


@pytest.mark.slow
def test_a_save_fails_if_a_host_has_lost_its_mount_since_the_start(tmp_path):
    statuses, output, saved = on_two_hosts(tmp_path, "unmounted", is_shared=True)
    assert statuses[0] and not saved and "all hosts must share" in output, output
    assert "step 3 is saved" not in output


@pytest.mark.slow
def test_nodes_with_local_checkpoints_are_refused_at_their_first_start(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "disk").mkdir()
    own_disk = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs none disk && exec "$@"', "-"]
    port = free_port_pair()
    node = [sys.executable, "-m", "fthsdp", "node", f"127.0.0.1:{port}", "--", "train.py", "usual"]
    with Processes(tmp_path, FTHSDP_TOKEN="sixteen letters or more") as job:
        if job.start(*own_disk, "true").wait():
            pytest.skip("this machine makes no mount namespaces")
        shape = ["--replicas=1", "--ranks=2", "--ranks-per-node=1", "--interface=lo"]
        launcher = job.fthsdp("launch", *shape, "--checkpoints=disk", "--port", port)
        job.start(*node), job.start(*own_disk, *node)
        assert job.exit_status(launcher) == 1 and "has begun" not in job.output, job.output
    assert job.output.count("waiting up to") == 1 and "all hosts must share" in job.output, job.output


def test_a_save_waits_for_a_late_file_but_not_for_a_cached_listing(tmp_path, monkeypatch, capsys):
    (tmp_path / sums_of(0)).touch()
    monkeypatch.setattr(os, "listdir", lambda folder: [])
    monkeypatch.setattr("time.sleep", lambda seconds: (tmp_path / sums_of(1)).touch())
    for waits in (True, False):
        assert not _shared_folder.lack_of_files(tmp_path, 2, 0, None)
        assert ("waiting up to 90 s" in capsys.readouterr().err) == waits


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_replicas_of_one_host_each_are_refused_if_they_have_folders_of_their_own(tmp_path, is_shared):
    def main():
        _shared_folder.LATE_S = 0.0
        os.environ["FTHSDP_CHECKPOINTS"] = str(
            tmp_path / ("disk" if is_shared else os.environ["FTHSDP_REPLICA"])
        )
        model = network()
        train(model, torch.optim.AdamW(model.parameters()), 3, config={"min_replicas": 2})

    with nullcontext() if is_shared else pytest.raises(SystemExit, match="does not see what replica"):
        run_job(main, 1, tmp_path / "run", replicas=2)
