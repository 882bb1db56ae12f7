"""A checkpoint is one sealed thing, and a job deletes only what it wrote."""

import contextlib
import shutil
import threading
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
import torch.distributed.checkpoint as dcp

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import WITHDRAWN, damage
from ftruntime.checkpoints.runs import Run, origin_of, run_of, write_run, write_skips
from ftruntime.protocol.config import JobConfig, Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint
from ftruntime.protocol.ledger import SampleRange
from ftruntime.train.checkpoints import tensor_files
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.feeds.bookmarks import Bookmark, Bookmarks
from ftruntime.train.feeds.shard_lengths import ShardLengths
from ftruntime.train.state.trainee import TorchTrainee
from tests.ftruntime.resume.chosen import last_saved, newest
from tests.ftruntime.train.test_shelf import flat, trained


class Saving:
    """A job that saves in ``place``, and keeps two checkpoints."""

    def __init__(self, place, trainee=None, root="root"):
        trainee = trainee or trained()
        self.folder = place / root
        self.state = flat(trainee)
        self.shelf = TorchShelf(self.folder, trainee, 0, 1, "0-0")
        self.listed = []
        write_run(self.folder, JobConfig().digest(), Run(JobConfig(), {"lr": "0.1"}, job_id="mine"))
        write_skips(self.folder, [SampleRange(0, 70, 4)])

    def save(self, step, kind=""):
        name = f"step-{step}-0123abcd{kind}"
        self.shelf.write(name, self.state)
        self.listed = [
            *[one for one in self.listed if one.rotates][-2 if kind else -1 :],
            Checkpoint(name, step, "a", (step,)),
        ]
        self.shelf.settle(self.listed, 2)
        return self.folder / name

    def resumed(self):
        """What a job gets that has only the folder of checkpoints."""
        path = last_saved(self.folder.parent)
        return origin_of(path), run_of(path), self.shelf.read(path.name, len(self.state)).tobytes()

    def steps(self):
        return sorted(int(path.name.split("-")[1]) for path in self.folder.glob("step-*"))


@pytest.fixture
def job(tmp_path):
    return Saving(tmp_path)


def test_no_flipped_bit_in_any_file_makes_a_job_resume_wrongly(job):
    path = job.save(40)
    right = job.resumed()
    files = [file for file in job.folder.rglob("*") if file.is_file() and file.stat().st_size]
    assert len(files) == 7
    for file in files:
        content = file.read_bytes()
        for at in range(0, len(content), 1 + len(content) // 40):
            file.write_bytes(content[:at] + bytes([content[at] ^ 1 << at % 3]) + content[at + 1 :])
            with contextlib.suppress(BadCheckpoint, ConfigError):
                assert job.resumed() == right, f"byte {at} of {file.name}"
            assert file.parent != path or damage(path), f"byte {at} of {file.name}"
        file.write_bytes(content)
    assert not damage(path)


def test_a_loaders_position_with_a_flipped_bit_is_not_used(tmp_path):
    marks = Bookmarks(tmp_path, 4)
    marks.save(Bookmark(4, 1, 2, b"state", "hash"))
    content = (tmp_path / "4.bookmark").read_bytes()
    assert marks.newest(4).epoch == 1
    for at in range(len(content)):
        (tmp_path / "4.bookmark").write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
        with contextlib.suppress(ConfigError):
            assert marks.newest(4) is None


def test_a_loader_goes_on_without_its_positions_while_their_storage_stalls(tmp_path, monkeypatch, capsys):
    marks = Bookmarks(tmp_path, 4)
    marks.save(Bookmark(4, 0, 4, b"", "hash"))
    answers, glob, calls = threading.Event(), Path.glob, []

    def stalling(*arguments):
        calls.append(arguments)
        answers.wait()
        return glob(*arguments)

    monkeypatch.setattr(Path, "glob", stalling)
    for name in ("checkpoints.stalled_disk.WAIT_S", "train.feeds.bookmarks.JOIN_S"):
        monkeypatch.setattr(f"ftruntime.{name}", 0.05)
    for number in (8, 12, 16):
        marks.save(Bookmark(number, 0, number, b"", "hash"))
    assert marks.newest(16) is None and len(calls) <= 2, "no thread is left behind for each bookmark"
    answers.set()
    assert "".join(capsys.readouterr()).count("has not answered") == 2


def test_positions_reach_a_slow_disk_later_and_without_a_warning(tmp_path, monkeypatch, capsys):
    marks, answers, mkdir = Bookmarks(tmp_path, 4), threading.Event(), Path.mkdir
    monkeypatch.setattr(Path, "mkdir", lambda path, **options: answers.wait(30) and mkdir(path, **options))
    monkeypatch.setattr("ftruntime.checkpoints.stalled_disk.WAIT_S", 60)
    for number in (4, 8):
        marks.save(Bookmark(number, 0, number, b"", "hash"))
    assert marks.newest(8) is None
    answers.set()
    assert marks._disk._newest_ended.wait(30)
    assert [marks.newest(number).number for number in (4, 8)] == [4, 8]
    assert not "".join(capsys.readouterr())


def test_an_epoch_ends_while_the_folder_of_its_shards_lengths_stalls(tmp_path, monkeypatch):
    answers, answered = threading.Event(), []
    monkeypatch.setattr(Path, "touch", lambda path, **options: answered.append(answers.wait(10)))
    monkeypatch.setattr("ftruntime.checkpoints.stalled_disk.WAIT_S", 0.05)
    lengths = ShardLengths(tmp_path, 2, lambda *_: iter(range(1, 8)))
    assert max(lengths.of_others(shard=0, epoch=0, begins=0, length=5, passes=0)) == 7
    assert not answered
    answers.set()


def test_a_rank_reads_no_further_shard_once_a_late_list_of_lengths_has_come(tmp_path, monkeypatch):
    (tmp_path / "0").mkdir()
    for shard in range(1, 4):
        (tmp_path / "0" / f"{shard}-7").touch()
    answers, iterdir, read = threading.Semaphore(0), Path.iterdir, []

    def count(shard, *_):
        read.append(shard)
        answers.release()  # each list comes only after the rank has given up waiting for it
        assert lengths._markers._requests._newest_ended.wait(30)
        yield from range(1, 8)

    lengths = ShardLengths(tmp_path, 4, count)
    monkeypatch.setattr(lengths, "_note", lambda *_: None)
    monkeypatch.setattr(Path, "iterdir", lambda path: answers.acquire(timeout=30) and iterdir(path))
    monkeypatch.setattr("ftruntime.checkpoints.stalled_disk.WAIT_S", 0.05)
    assert max(lengths.of_others(shard=0, epoch=0, begins=0, length=5, passes=0)) == 7
    answers.release()
    assert read == [1]


def test_a_checkpoint_alone_has_its_settings_and_skips(job, tmp_path):
    path = job.save(40)
    alone = shutil.copytree(path, tmp_path / "elsewhere" / "best")
    assert (origin_of(alone), run_of(alone)) == job.resumed()[:2]
    assert origin_of(alone).skips and run_of(alone).job_id == "mine"


def test_the_files_of_another_step_are_refused(job):
    older, newer = job.save(10), job.save(20)
    shutil.copytree(older, newer, dirs_exist_ok=True, ignore=shutil.ignore_patterns("recorded.json"))
    assert "not that of" in damage(newer) and newest(job.folder) == older
    with pytest.raises(BadCheckpoint, match="holds the files of checkpoint step-10"):
        job.shelf.read(newer.name, len(job.state))


def test_a_copy_of_a_withdrawn_checkpoint_is_not_continued(job):
    older, newer = job.save(10), job.save(20)
    shutil.copytree(newer, newer.with_name("step-20.backup"))
    (newer / WITHDRAWN).touch()
    assert last_saved(job.folder.parent) == older


def test_another_jobs_checkpoint_in_the_folder_is_neither_continued_nor_deleted(job, tmp_path):
    other = Saving(tmp_path / "elsewhere", root="other")
    guests = [shutil.copytree(path, job.folder / path.name) for path in (other.save(1), other.save(9))]
    *_, newest_own = (job.save(step) for step in (2, 3, 4))
    assert last_saved(job.folder.parent) == newest_own and not any(map(damage, guests))


def test_the_initial_state_of_a_later_run_counts_only_with_an_order_to_skip(job):
    saved = job.save(100)
    later = job.folder.with_name("later")
    config = JobConfig(origin=Origin(10, (10,)))
    write_run(later, config.digest(), Run(config, number=1))
    (later / "initial").mkdir()
    assert last_saved(later.parent) == saved, "that run may have failed before it took the job over"
    write_skips(later, [SampleRange(0, 12, 4)])
    assert origin_of(last_saved(later.parent)) == Origin(10, (10,), (SampleRange(0, 12, 4),))


def test_rotation_leaves_everything_that_the_job_did_not_write(job):
    first = job.save(1)
    for name in ("step-1-hf", "step-1.backup", "step-1-deadbeef", f"{first.name}.by-me"):
        shutil.copytree(first, job.folder / name)
    dcp.save({"weight": torch.ones(2)}, checkpoint_id=job.folder / "step-1-bf16", no_dist=True)
    (job.folder / "step-1-abc").write_text("a file")
    theirs = {file for file in job.folder.glob("step-*/*") if file.parent != first}
    (first / "notes.txt").write_text("the best so far")
    second, *_ = (job.save(step) for step in (2, 3, 4))
    assert all(file.exists() for file in theirs) and (job.folder / "step-1-abc").exists()
    assert [file.name for file in first.iterdir()] == ["notes.txt"] and not second.exists()


def test_a_checkpoint_that_cannot_be_deleted_is_an_error_and_keeps_no_other(job, monkeypatch):
    def unlink(file, missing_ok=False, original=Path.unlink):
        if file.parent.name.startswith("step-1-"):
            raise PermissionError(f"{file} is immutable")
        original(file, missing_ok)

    job.save(1), job.save(2)
    monkeypatch.setattr(Path, "unlink", unlink)
    for step in (3, 4):
        with pytest.raises(OSError, match="is immutable"):
            job.save(step)
    assert job.steps() == [1, 3, 4]


def test_of_the_checkpoints_with_skipped_updates_only_the_newest_stays(job):
    for step, kind in ((1, ""), (2, ""), (3, "-skipping"), (4, "-skipping")):
        job.save(step, kind)
    assert job.steps() == [1, 2, 4]
    job.save(5)
    assert job.steps() == [2, 5]


def test_small_tensors_of_every_length_are_restored_without_unpickling(tmp_path, monkeypatch):
    model = torch.nn.Linear(2, 2)
    for size in range(1, 200):  # one of them is as long as each other part of torch's archive
        model.register_buffer(f"bytes{size}", torch.randint(256, (size,), dtype=torch.uint8))
    model.register_buffer("scalar", torch.tensor(3.5))
    job = Saving(tmp_path, TorchTrainee(model, torch.optim.SGD(model.parameters())))
    path = job.save(1)
    monkeypatch.delattr(torch, "load")
    assert np.array_equal(job.shelf.read(path.name, len(job.state)), job.state)


def test_a_tensor_that_is_read_in_place_is_whole_and_verified_in_every_block(tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_files, "BLOCK_BYTES", 256)
    monkeypatch.setattr(tensor_files, "READ_BYTES", 2000)
    model = torch.nn.ParameterList(torch.randn(size) for size in (*range(60, 135, 3), 1024, 750))
    job = Saving(tmp_path, TorchTrainee(model, torch.optim.SGD(model.parameters())))
    path = job.save(1)
    assert np.array_equal(job.shelf.read(path.name, len(job.state)), job.state)
    file = path / "__0_0.distcp"
    intact = file.read_bytes()
    start = intact.index(model[-1].detach().numpy().tobytes())
    for at in (*range(start, start + 3000, 200), start + 2999):
        file.write_bytes(intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :])
        with pytest.raises(BadCheckpoint, match="checksum does not fit"):
            job.shelf.read(path.name, len(job.state))


def test_large_tensors_in_several_files_move_once_and_torch_reads_them(tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_files, "STREAM_BYTES", 4 << 20)
    monkeypatch.setattr(tensor_files, "READ_BYTES", 1 << 20)
    model = torch.nn.Sequential(*(torch.nn.Linear(700, 700 + size) for size in range(5)))
    model.append(torch.nn.Conv2d(64, 64, 3).to(memory_format=torch.channels_last))
    job = Saving(tmp_path, TorchTrainee(model, torch.optim.SGD(model.parameters())))
    job.save(1)  # which imports modules
    counts = [psutil.Process().io_counters().read_chars]
    path = job.save(2)
    counts.append(psutil.Process().io_counters().read_chars)
    assert np.array_equal(job.shelf.read(path.name, len(job.state)), job.state)
    counts.append(psutil.Process().io_counters().read_chars)
    saving, restoring = np.diff(counts) / len(job.state)
    assert saving < 0.01 and restoring < 1.2 and len(list(path.glob("*.distcp"))) == 3
    found = {"model": {name: torch.zeros_like(value) for name, value in model.state_dict().items()}}
    dcp.load(found, checkpoint_id=path)
    assert all(torch.equal(found["model"][name], value) for name, value in model.state_dict().items())
    content = bytearray((path / "__0_1.distcp").read_bytes())
    content[len(content) // 2] ^= 1
    (path / "__0_1.distcp").write_bytes(content)
    with pytest.raises(BadCheckpoint, match=r"__0_1\.distcp is damaged"):
        job.shelf.read(path.name, len(job.state))
