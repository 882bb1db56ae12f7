"""Saves on storage that fails to rename a folder, as a mounted bucket does."""

import errno
import os
from pathlib import Path

import numpy as np
import pytest

from ftruntime.checkpoints import catalogue
from ftruntime.checkpoints.catalogue import POINTER, damage, is_published
from ftruntime.checkpoints.inventory import inventory
from ftruntime.checkpoints.rotation import refuse_unusable
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint, Written
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from tests.ftruntime.resume.chosen import newest
from tests.ftruntime.train.test_shelf import flat, trained

NAME = "step-1-0123abcd"


def failing(code):
    def fail(*paths):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.fixture
def flat_bucket(monkeypatch):
    rename, fail = os.rename, failing(errno.EMFILE)
    monkeypatch.setattr(os, "rename", lambda old, new: (fail if os.path.isdir(old) else rename)(old, new))
    monkeypatch.setattr(os, "link", failing(errno.ENOSYS))


def listed(name):
    return Checkpoint(name, int(name.split("-")[1]), "lineage", (1,))


def saved(folder, *names, writer="0-0"):
    trainee = trained()
    shelf, state = TorchShelf(folder, trainee, 0, 1, writer), flat(trainee)
    for name in names:
        if name != "initial":
            shelf.expect(Written(listed(name)))
        shelf.write(name, state)
        assert np.array_equal(shelf.read(name, len(state)), state)
    return shelf


def test_a_save_whose_writer_dies_before_its_last_file_is_made_again(tmp_path, monkeypatch):
    def die(*arguments):
        raise SystemExit

    with monkeypatch.context() as death, pytest.raises(SystemExit):
        death.setattr("ftruntime.train.checkpoints.dcp_storage.write_sums", die)
        saved(tmp_path, NAME)
    assert not is_published(tmp_path / NAME)
    saved(tmp_path, NAME, writer="1-0")
    assert not damage(tmp_path / NAME)


def test_checkpoints_are_saved_listed_and_rotated_without_renames_of_folders(tmp_path, flat_bucket):
    names = [NAME, "step-2-0123abcd-milestone", "step-3-0123abcd"]
    shelf = saved(tmp_path, "initial", *names)
    shelf.settle([listed(name) for name in names[1:]], kept=1)
    shelf._delete_drafts("*")  # as when the disk is nearly full
    assert [(entry.step, entry.state) for entry in inventory(tmp_path)] == [(2, "milestone"), (3, "recorded")]
    assert not any(damage(tmp_path / name) for name in ("initial", *names[1:]))
    assert not list(tmp_path.glob("step-1-*"))


def test_the_later_of_two_writers_leaves_nothing(tmp_path, flat_bucket, monkeypatch):
    saved(tmp_path, NAME)
    monkeypatch.setattr("ftruntime.train.checkpoints.dcp_storage.is_published", lambda final: False)
    saved(tmp_path, NAME, writer="1-0")
    assert sorted(os.listdir(tmp_path)) == [NAME, f"{NAME}.part-0-0"]


@pytest.mark.parametrize("moved", [0, 1, 3, 5])
def test_a_rename_that_stops_halfway_loses_nothing(tmp_path, monkeypatch, moved):
    def rename(old, new):
        if not Path(old).is_dir():
            return os.replace(old, new)
        new.mkdir()
        for file in sorted(old.iterdir())[:moved]:
            os.replace(file, new / file.name)
        raise OSError(errno.EIO, "the server has not answered")

    monkeypatch.setattr(os, "rename", rename)
    saved(tmp_path, NAME)
    assert newest(tmp_path) == tmp_path / NAME


def test_a_whole_draft_that_cannot_be_published_stays_and_is_tried_again(tmp_path, flat_bucket, monkeypatch):
    with monkeypatch.context() as outage, pytest.raises(OSError, match="Input/output"):
        outage.setattr(catalogue, "create_once", failing(errno.EIO))
        saved(tmp_path, NAME)
    assert not damage(tmp_path / f"{NAME}.part-0-0")
    (tmp_path / NAME).mkdir()
    (tmp_path / NAME / POINTER).touch()  # by a writer that has died then
    assert not is_published(tmp_path / NAME)
    monkeypatch.setattr(catalogue, "RESERVED_S", 0.0)
    saved(tmp_path, NAME)
    assert newest(tmp_path) == tmp_path / NAME


@pytest.mark.parametrize(
    ("call", "code"), [("replace", errno.ENOSYS), ("fsync", errno.EINVAL), ("mkdir", errno.EROFS)]
)
def test_storage_is_refused_only_for_an_error_that_does_not_pass(tmp_path, monkeypatch, call, code):
    for passing in (errno.ENOSPC, errno.EIO):
        monkeypatch.setattr(os, call, failing(passing))
        refuse_unusable(tmp_path)
    monkeypatch.setattr(os, call, failing(code))
    with pytest.raises(ConfigError, match=f"{tmp_path} .*{os.strerror(code)}"):
        refuse_unusable(tmp_path)
