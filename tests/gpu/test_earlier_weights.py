"""A dry run and a crash test leave the weights that they find as they were."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from emulator.rehearsal._earlier_weights import EarlierWeights, left_behind, put_back
from tests.gpu import overwriting_program
from tests.gpu.overwriting_program import TRAINED
from tests.processes import Processes


def content(name):
    return b"\x80 trained " + name.encode()


def files(folder):
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


@pytest.fixture
def folder(tmp_path):
    """A training folder after a real run."""
    folder = tmp_path / "training"
    for name in [*TRAINED, "result.json"]:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content(name) if name.endswith(("pt", "pkl")) else name.encode())
    os.utime(folder / "base.pt", (1e9, 1e9))
    shutil.copy(overwriting_program.__file__, folder / "train.py")
    return folder


@pytest.mark.slow
@pytest.mark.newest
def test_dry_runs_put_back_what_the_script_replaces_and_leave_no_copy(folder):
    before = files(folder)
    for ranks, status in ((2, 0), (1, 1)):
        with Processes(folder) as run:
            run.fthsdp("run", "--mock-gpu=h100:2", f"--ranks={ranks}", "--", "train.py", *["fails"] * status)
            assert run.statuses() == [status] and "which were put back" in run.output, run.output
        after = files(folder)
        assert {name: after.get(name) for name in TRAINED} == {name: before[name] for name in TRAINED}
        assert after["result.json"] == b"new"
        assert not [name for name in after.keys() - before.keys() if b"trained" in after[name]]
        assert not list(folder.glob(".fthsdp-*"))


@pytest.mark.slow
@pytest.mark.newest
def test_a_crash_test_on_mock_gpus_changes_no_file(folder):
    before = files(folder)
    with Processes(folder) as test:
        test.fthsdp("crashtest", "--mock-gpu=h100", "--cases=1", "--", "train.py")
        # There is no verdict, because the script saves only at its end.
        assert test.statuses() == [3] and "rotated-3.pt" in test.output, test.output
    after = files(folder)
    assert {name: after.get(name) for name in before} == before


@pytest.fixture
def watch(folder, tmp_path, monkeypatch):
    """Return a function that begins a dry run's watch, without hooks, and returns it with its folder."""

    def begin(name, has_stepped=True):
        (tmp_path / name).mkdir()
        return EarlierWeights(tmp_path / name, 4e9, lambda: has_stepped), tmp_path / name

    monkeypatch.chdir(folder)
    return begin


def overwrite(watch, name):
    watch._will_write(Path(name).absolute(), is_new=True)
    Path(name).write_text("placeholders")
    os.utime(name, ns=(0, Path(name).stat().st_mtime_ns + 10**9))


@pytest.mark.parametrize("order", [1, -1])
def test_two_dry_runs_side_by_side_end_with_the_trained_weights(watch, order):
    runs = [watch("first"), watch("second")]
    for weights, _ in runs:
        overwrite(weights, "last.pt")
    for _, run in runs[::order]:
        put_back(run)
    assert Path("last.pt").read_bytes() == content("last.pt") and not left_behind()


@pytest.mark.parametrize(
    ("has_stepped", "tensors", "is_renewed"),
    [(False, ["base.pt"], False), (True, ["base.pt"], True), (False, [], True)],
)
def test_a_cache_is_put_back_with_the_file_that_says_it_is_up_to_date(
    watch, has_stepped, tensors, is_renewed
):
    weights, run = watch("run", has_stepped)
    for name in (*tensors, "result.json"):
        overwrite(weights, name)
    put_back(run)
    assert Path("result.json").read_text() == ("placeholders" if is_renewed else "result.json")


def test_weights_are_copied_where_they_cannot_be_linked_and_a_full_disk_stops_the_script(watch, monkeypatch):
    def fail(number):
        def call(*_, **__):
            raise OSError(number, os.strerror(number))

        return call

    weights, run = watch("run")
    monkeypatch.setattr(os, "link", fail(errno.EXDEV))
    overwrite(weights, "last.pt")
    monkeypatch.setattr(shutil, "copy2", fail(errno.ENOSPC))
    with pytest.raises(RuntimeError, match=r"best\.pt.*No space.*empty output folder"):
        overwrite(weights, "best.pt")
    assert "paths.txt" in left_behind()[0]
    put_back(run)
    assert [Path(name).read_bytes() for name in TRAINED[:2]] == list(map(content, TRAINED[:2]))


@pytest.mark.parametrize(("name", "target"), [("last.pt", "backup/last.pt"), ("export", "backup/export")])
def test_a_move_is_undone_and_the_users_empty_folder_stays(watch, name, target):
    Path("backup").mkdir()
    before = sorted(Path().rglob("*"))
    weights, run = watch("run")
    weights._will_move(Path(name).absolute(), Path(target).absolute())
    os.rename(name, target)
    put_back(run)
    assert sorted(Path().rglob("*")) == before


def test_a_link_and_its_target_come_back(watch):
    Path("newest").symlink_to("best.pt")
    weights, run = watch("run")
    overwrite(weights, "newest")
    weights._will_remove(Path("newest").absolute())
    Path("newest").unlink()
    put_back(run)
    assert os.readlink("newest") == "best.pt" and Path("best.pt").read_bytes() == content("best.pt")


def test_the_verdict_says_where_weights_are_that_cannot_be_put_back(watch):
    weights, run = watch("run")
    weights._will_remove(Path("out").absolute())
    shutil.rmtree("out")
    Path("out").touch()
    kept = [Path(line.rpartition(" ")[2]).read_text() for line in put_back(run).problems]
    assert sorted(kept) == sorted(name for name in TRAINED if name.startswith("out/"))
