"""Listing and verifying checkpoints in a folder, and the addresses at which they can be kept."""

import json
import os
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from fthsdp.commands.checkpoints import checkpoints
from ftruntime.checkpoints import PlainStorage
from ftruntime.checkpoints.catalogue import WITHDRAWN, damage
from ftruntime.checkpoints.object_path import location
from ftruntime.launch.command import launch
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Checkpoint
from tests.ftruntime.resume.chosen import newest

NAMES = ["step-1-a-milestone", "step-2-a", "step-3-a", "step-4-a"]


@pytest.fixture
def job(tmp_path):
    """A run that keeps two checkpoints and a milestone, and is writing step 5."""
    folder = tmp_path / "checkpoints" / "root"
    storage = PlainStorage(folder, 0)
    for name in [*NAMES, "step-5-a"]:
        storage.write(name, np.arange(9, dtype=np.uint8))
    listed = [Checkpoint(name, int(name[5]), "lineage", (1,)) for name in NAMES]
    storage.settle(listed[:1], 2)
    storage.settle(listed[2:], 2)  # the milestone is so old that the head no longer lists it
    return folder


def listed(path, *options):
    answer = CliRunner().invoke(checkpoints, [str(path), "--json", *options])
    return answer.exit_code, [json.loads(line) for line in answer.stdout.splitlines() if line[0] == "{"]


def test_a_run_lists_its_checkpoints_with_their_states(job, tmp_path):
    (job / "step-4-a" / WITHDRAWN).touch()
    status, rows = listed(tmp_path)
    assert status == 0
    assert [row["state"] for row in rows] == ["milestone", "recorded", "withdrawn", "unrecorded"]
    assert newest(tmp_path / "checkpoints").name == "step-3-a"
    assert newest(job / "step-4-a").name == "step-4-a", "its path still names a withdrawn one"


def test_withdrawing_a_checkpoint_does_not_change_when_it_was_written(job):
    _, before = listed(job / "step-4-a")
    marker = job / "step-4-a" / WITHDRAWN
    marker.touch()
    os.utime(marker, (before[0]["written"] + 3600,) * 2)
    _, after = listed(job / "step-4-a")
    assert after[0]["written"] == before[0]["written"]


def test_verifying_names_the_damaged_file(job):
    (job / "step-3-a" / "rank-00000.shard").write_bytes(b"FTSHARD1 cut")
    status, rows = listed(job, "--verify")
    assert status == 1 and [bool(row["damage"]) for row in rows] == [False, True, False, False]
    assert "step-3-a/rank-00000.shard is damaged" in rows[1]["damage"]


def test_a_rank_whose_files_are_all_missing_is_noticed(tmp_path):
    (tmp_path / ".metadata").write_bytes(b"... __0_0.distcp ... __1_0.distcp ...")
    (tmp_path / "sums-00000.json").write_text('{".metadata": "", "__0_0.distcp": ""}')
    assert "__1_0.distcp has no checksum" in damage(tmp_path)


@pytest.mark.parametrize(("name", "status"), [("", 1), ("absent", 2)])
def test_a_place_without_checkpoints_is_an_error(tmp_path, name, status):
    assert listed(tmp_path / name) == (status, [])


@pytest.mark.parametrize(
    "url", ["ftp://x/y", "memory://x", "s4://x/y", "simplecache::s3://x/y", "s3://", "s3://x/*"]
)
def test_an_address_that_cannot_hold_checkpoints_is_refused(url):
    with pytest.raises(ConfigError, match=r"cannot be kept in|does not name a bucket"):
        location(url)


def test_folders_stay_folders():
    assert [location(text) for text in ("a/b:/c", "12:30", "file:///a/b")] == list(
        map(Path, ("a/b:/c", "12:30", "/a/b"))
    )


@pytest.mark.parametrize(
    "words", [["--folder", "s3://bucket/run"], ["--checkpoints", "s4://x/y"], ["--begin-with", "s4://x/y"]]
)
def test_a_launch_refuses_a_url_that_it_cannot_use(words, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    assert launch.main([*words, "--", __file__], standalone_mode=False) == 2
    assert len(capfd.readouterr().err.splitlines()) == 1
    assert not list(tmp_path.glob("**/s[34]:"))
