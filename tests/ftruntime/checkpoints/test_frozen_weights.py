"""Frozen and tied weights are stored once and not copied again, and every checkpoint is still right."""

import json
import os
import shutil
import subprocess
import sys
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp

from ftruntime.checkpoints import shared_files
from ftruntime.checkpoints.catalogue import damage, delete
from ftruntime.driver.device.rank_state import Uncommitted
from ftruntime.train.checkpoints import dcp_storage
from ftruntime.train.checkpoints.reader import CheckpointReader
from ftruntime.train.state import frozen_state
from tests.emulator.dry_run.users_files import written
from tests.processes import Processes

from .frozen import FrozenJob, adapted, disk_bytes

pytestmark = pytest.mark.forks


@pytest.fixture
def job(tmp_path):
    return FrozenJob(tmp_path / "job")


@pytest.mark.parametrize("one_index_ranks", [16, 0])
def test_saves_restarts_and_new_runs_store_one_copy_that_outlasts_rotation(
    tmp_path, monkeypatch, one_index_ranks
):
    monkeypatch.setattr(dcp_storage, "ONE_INDEX_RANKS", one_index_ranks)
    first = FrozenJob(tmp_path / "job").save()
    delete(first.with_name("initial"))
    FrozenJob(tmp_path / "job", step=1, writes_initial=False).save()
    delete(first)
    job = FrozenJob(tmp_path / "next-run")
    last = job.save()
    assert 1 < disk_bytes(tmp_path) / job.frozen_bytes < 1.1
    copy = shutil.copytree(last, tmp_path / "copy")
    for run in ("job", "next-run"):
        shutil.rmtree(tmp_path / run)
    expected = job.model.state_dict()
    untied = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
    dcp.load({"model": untied}, checkpoint_id=copy, no_dist=True)
    torch.testing.assert_close(untied, expected, rtol=0, atol=0)
    CheckpointReader(copy).fill({f"model.{name}": tensor.zero_() for name, tensor in untied.items()}, 0)
    torch.testing.assert_close(untied, expected, rtol=0, atol=0)


def test_a_save_and_a_pause_copy_no_frozen_weight(job, monkeypatch):
    job.update()
    monkeypatch.setattr(sys, "intern", str)  # or a Path may make Python rebuild a table of megabytes
    tracemalloc.start()
    try:
        job.shelf.write("step-1-a", job.copy())
        job.trainee.freeze()
        job.shelf.write("step-1-b", job.copy())
        assert not job.trainee.thaw()
        allocated = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert allocated < job.frozen_bytes / 2
    assert job.trainee.place.pool.most <= 2 * (job.state.size_bytes - job.frozen_bytes)


def test_weights_that_a_later_phase_unfreezes_are_saved_and_tied_ones_once(job, tmp_path):
    phase = FrozenJob(tmp_path / "phase", job.model.requires_grad_(True))
    job.model.embedding.weight.data.add_(1)
    assert 3 < disk_bytes(phase.save()) / job.frozen_bytes < 3.2  # with the two moments


@pytest.mark.parametrize(
    "hook",
    [lambda weight: weight.data[3, 5].add_(1e-3), lambda weight: setattr(weight, "data", weight.data + 1)],
)
def test_a_frozen_weight_that_a_hook_changes_is_saved_and_the_others_stay_shared(job, hook, tmp_path):
    job.save()
    hook(job.model.teacher.weight)
    job.save()
    job.model.teacher.load_state_dict(adapted().teacher.state_dict())  # as a rollback does
    job.save()
    assert disk_bytes(tmp_path) / job.frozen_bytes < 1.15
    hook(job.model.embedding.weight)
    assert disk_bytes(job.save()) / job.frozen_bytes < 1.1, "a mostly outdated file is not kept"


def test_a_body_that_swaps_the_stored_weights_back_in_is_not_saved(job):
    job.model.teacher.weight.data.neg_()
    job.update()
    job.model.teacher.weight.data.neg_()
    with pytest.raises(Uncommitted, match=r"teacher\.weight"):
        job.copy()


def test_without_hard_links_a_weight_that_changes_during_the_save_is_saved_as_it_was(job, monkeypatch):
    def refuse(*paths):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    job.update()
    copy = job.copy()
    job.model.conv.weight.data.add_(1)
    job.write(copy)
    shutil.rmtree(job.shelf.folder)
    with pytest.raises(OSError, match=r"conv\.weight, and no readable checkpoint"):
        job.write(copy)
    job.save()


@pytest.mark.parametrize("shown_by", ["date", "hour", "restart"])
def test_a_damaged_file_is_not_passed_on(tmp_path, monkeypatch, shown_by):
    if shown_by == "hour":
        monkeypatch.setattr(shared_files, "TRUSTED_S", -1)
    job = FrozenJob(tmp_path / "job")
    old = job.save()
    file = max(old.iterdir(), key=lambda file: file.stat().st_size)
    date = file.stat().st_mtime_ns + 10**9 * (shown_by == "date")
    file.write_bytes(file.read_bytes()[::-1])
    os.utime(file, ns=(date, date))
    job = FrozenJob(tmp_path / "job", step=1) if shown_by == "restart" else job
    job.save()
    job.save()
    assert damage(old) and 2 < disk_bytes(tmp_path) / job.frozen_bytes < 2.2


def test_a_link_and_its_folder_are_synced_before_the_checkpoint_appears(job, monkeypatch):
    synced = set()
    final = job.shelf.folder / "step-1-a"
    monkeypatch.setattr(os, "fsync", lambda fd: final.exists() or synced.add(os.fstat(fd).st_ino))
    assert synced >= {path.stat().st_ino for path in (job.save(), *final.iterdir())}


def test_a_pause_that_needs_frozen_weights_from_a_checkpoint_outlasts_an_outage(monkeypatch):
    monkeypatch.setattr(frozen_state, "RETRY_S", 0.0)
    weight = torch.zeros(4)
    weights = Mock(swapped=set(), **{"fits.return_value": False})
    weights.copy.return_value = Mock(pieces=[None], frozen=[None])
    weights.piece.side_effect = [OSError("away"), OSError("away"), torch.ones(4).view(torch.uint8).numpy()]
    frozen_state.FrozenState([], None, weights).restore([Mock(tensor=weight)], False)
    assert weight.tolist() == [1.0] * 4


def test_weights_merged_in_a_pause_reach_no_save_and_no_replica_and_are_restored_bitwise(job):
    weight = job.model.embedding.weight.data
    for _ in range(2):
        job.update()
        job.trainee.freeze()
        weight.add_(0.3)
        job.write(job.copy())
        assert np.array_equal(job.state.begin_copy().make(), job.committed)
        weight.sub_(0.3)
        assert not job.trainee.thaw()
        assert np.array_equal(np.concatenate(job.trainee.state()), job.committed)
        shutil.rmtree(job.shelf.folder)  # the next pause has a copy of its own
    job.save()
    job.trainee.freeze()
    job.model.teacher.weight.data[3, 5] += 1
    assert job.trainee.thaw() == "teacher.weight"


@pytest.mark.slow
def test_sharded_and_replicated_jobs_share_their_files_and_continue_with_one_rank(tmp_path):
    script = Path(__file__).with_name("frozen_script.py")
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    for runner in (torchrun, []):
        subprocess.run([sys.executable, *runner, script], cwd=tmp_path, check=True, timeout=300)
        for place in ("sharded", "replicated"):
            copies = disk_bytes(tmp_path / place) / adapted().embedding.weight.nbytes
            assert 1 < copies / (1 if runner else 2) < 1.3, "one for each layout"


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2], ids=["plain", "FSDP2"])
def test_frozen_weights_stay_on_a_gpu_and_one_changed_element_is_found(tmp_path, ranks):
    script = Path(__file__).with_name("paused_script.py")
    with Processes(tmp_path) as job:
        job.fthsdp(
            "run",
            "--mock-gpu",
            f"h100:{ranks}",
            "--ranks",
            ranks,
            "--compute-mib",
            16,
            "--folder=dry",
            "--",
            script,
            tmp_path,
        )
        assert job.statuses() == [0], job.output
    found = json.loads((written(tmp_path / "dry", tmp_path) / "0.json").read_text())
    assert 0 < found["save"] < found["pause"] < 0.1
    assert "0.3.weight" in found["refusal"] and found["is_restored"]
