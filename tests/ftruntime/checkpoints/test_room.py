"""Which checkpoints go ahead of a save that finds no room."""

import errno
import os
from contextlib import suppress
from unittest.mock import Mock

import msgspec
import pytest

from ftruntime.checkpoints._kept import protect
from ftruntime.checkpoints._room import JobDisk
from ftruntime.checkpoints.catalogue import METADATA, PREPARED, RECORDED, WITHDRAWN, Seal, durable, step_in
from ftruntime.checkpoints.runs import Run, write_run
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Checkpoint, Written
from ftruntime.train.checkpoints.dcp_storage import TorchShelf, least_bytes
from tests.ftruntime.train.test_shelf import flat, trained


def run_with(place, kinds, kept=3):
    """Write a run with a checkpoint for each word of ``kinds``, from step 1 on."""
    folder, config = place / ("a" * 12), JobConfig(checkpoints_kept=kept)
    write_run(folder, config.digest(), Run(config, job_id="own"))
    for step, kind in enumerate(kinds.split(), 1):
        path = folder / f"step-{step}-0123abcd{kind if kind.startswith('-') else ''}"
        durable(path / RECORDED, msgspec.json.encode(Seal(step, "a", (step,))))
        if kind in ("kept", "early"):
            protect(path, is_early=kind == "early")
        elif kind == "withdrawn":
            durable(path / WITHDRAWN)
    return folder


def steps_in(folder):
    return sorted(map(step_in, folder.glob("step-*")))


@pytest.mark.parametrize(
    ("kept", "kinds", "left"),
    [
        (3, "usual usual usual", [2, 3]),
        (2, "usual usual", [1, 2]),
        (5, "usual usual usual usual", [1, 2, 3, 4]),
        (3, "kept -milestone usual usual usual", [1, 2, 4, 5]),
        (3, "usual usual -skipping", [1, 2, 3]),
        (3, "usual usual -candidate -candidate", [2, 3, 4]),
        (3, "usual withdrawn withdrawn", [1]),
        (3, "early early usual usual usual", [1, 2, 4, 5]),
        (3, "kept early early early", [1, 2, 3, 4]),
        (3, "kept early early early early", [1, 3, 4, 5]),
    ],
)
def test_a_disk_that_stays_full_loses_only_what_can_be_spared(tmp_path, kept, kinds, left):
    folder = run_with(tmp_path, kinds, kept)
    for _ in range(9):
        JobDisk(folder).make_room(9)
    assert steps_in(folder) == left


@pytest.mark.parametrize(("number", "left"), [(errno.EDQUOT, [2, 3]), (errno.EIO, [1, 2, 3])])
def test_a_failed_save_makes_room_only_if_it_has_lacked_that(tmp_path, monkeypatch, number, left):
    def fail(*arguments):
        raise OSError(number, "refused")

    folder, trainee = run_with(tmp_path, "usual usual usual"), trained()
    monkeypatch.setattr("os.fsync", fail)
    with pytest.raises(OSError, match="refused"):
        TorchShelf(folder, trainee, 0, 1, "0-0").write("step-4-0123abcd", flat(trainee))
    assert steps_in(folder) == left


@pytest.mark.parametrize("lacking", [PREPARED, METADATA])
def test_a_save_that_lacks_room_only_for_its_last_files_replaces_a_checkpoint(tmp_path, monkeypatch, lacking):
    folder, trainee, rename = run_with(tmp_path, "usual usual"), trained(), os.replace
    saved = Checkpoint(step=3, lineage="0123abcd", name="step-3-0123abcd", ledger=(3,))

    def replace_if_room(source, target):
        if target.name == lacking and 1 in steps_in(folder):
            raise OSError(errno.ENOSPC, "the disk is full")
        rename(source, target)

    monkeypatch.setattr("os.replace", replace_if_room)
    monkeypatch.setattr("shutil.disk_usage", lambda path: Mock(free=least_bytes(trainee)))
    shelf = TorchShelf(folder, trainee, 0, 1, "0-0")
    shelf.expect(Written(saved))
    for _ in range(2):
        with suppress(OSError):
            shelf.write(saved.name, flat(trainee))
    assert steps_in(folder) == [2, 3] and (folder / saved.name / RECORDED).exists() and shelf.advances
