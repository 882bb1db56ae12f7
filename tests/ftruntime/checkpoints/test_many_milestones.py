"""A start reads no more of its checkpoints when its job has ten times the milestones and rollbacks."""

import shutil
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from ftruntime.checkpoints.catalogue import RECORDED, WITHDRAWN, Seal, fork_file, recorded
from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.checkpoints.jobs import last_written, next_run_number
from ftruntime.checkpoints.runs import Run, write_run
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import MILESTONE, Fork
from ftruntime.resume.first_checkpoint import first_checkpoint, loses_nothing


def saved(run, step, kind=MILESTONE):
    path = run / f"step-{step}-0123abcd{kind}"
    path.mkdir(parents=True)
    (path / RECORDED).write_bytes(msgspec.json.encode(Seal(step, "0123abcd", (step,))))
    return path


def aged(home, count):
    """Return the folder and the newest checkpoint of a job with ``count`` milestones and rollbacks."""
    folder, run = home / "run", home / "place" / "0123456789ab"
    folder.mkdir(parents=True)
    choose_checkpoints(folder, str(run.parent))
    write_run(run, JobConfig().digest(), Run(JobConfig(), job_id=job_id_of(folder), key="key", number=3))
    for step in range(1, count + 1):
        saved(run, step)
        fork_file(run, Fork(step, count + 1)).touch()
    return folder, saved(run, count + 1, kind="")


def requests_of_start(home, count):
    folder, newest = aged(home, count)
    place = newest.parent.parent
    with (
        mock.patch.object(Path, "exists", autospec=True, side_effect=Path.exists) as looks,
        mock.patch.object(Path, "read_bytes", autospec=True, side_effect=Path.read_bytes) as reads,
    ):
        assert first_checkpoint(folder, place, None) == last_written(place) == str(newest)
        assert loses_nothing(folder, place, str(newest)) and not loses_nothing(folder, place, "")
        assert next_run_number(place, "key", 0) == 4
    return looks.call_count, reads.call_count


def test_a_start_makes_as_many_requests_at_ten_times_the_age(tmp_path):
    assert requests_of_start(tmp_path / "young", 5) == requests_of_start(tmp_path / "old", 50)


@pytest.mark.parametrize("flaw", ["withdrawn", "cut off", "unsealed", "copy"])
def test_each_run_keeps_its_newest_milestone_that_counts(tmp_path, flaw):
    run, other = tmp_path / "run", saved(tmp_path / "other", 1)
    old, wanted, flawed = (saved(run, step) for step in (10, 20, 30))
    ordinary = saved(run, 5, kind="")
    if flaw == "withdrawn":
        (flawed / WITHDRAWN).touch()
    elif flaw == "cut off":
        fork_file(run, Fork(7, 25)).touch()
    elif flaw == "unsealed":
        (flawed / RECORDED).unlink()
    else:
        shutil.move(flawed, f"{flawed}-copy")
    assert set(recorded(tmp_path, old_milestones=False)) == {ordinary, wanted, other}
    assert set(recorded(tmp_path)) == {ordinary, old, wanted, other}
