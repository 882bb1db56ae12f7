"""The run directory: where it is made, what is refused, and that nothing in it is ever half written."""

import os

import pytest

import faultinject
from emulator.virtual.config.settings_file import make_settings
from emulator.virtual.results import run_folder as rundir
from emulator.virtual.results.run_folder import FILES, RunDir, is_run
from faultinject import JobShape, ScheduleError
from faultinject.vocabulary import Crash
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import write_atomic


@pytest.fixture
def settings():
    return make_settings({"replicas": 3, "ranks_per_replica": 2, "seed": 7})


def test_the_default_folder_is_new_and_named_by_time_and_seed(settings, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(rundir.time, "strftime", lambda form: "20260101-120000")
    paths = [RunDir.create(None, settings).path for _ in range(3)]
    assert [str(p) for p in paths] == [f"runs/20260101-120000-seed7{tail}" for tail in ("", "-2", "-3")]
    assert all(is_run(p) for p in paths)


def test_a_new_folder_an_empty_one_and_an_earlier_run_are_accepted(settings, tmp_path):
    new, empty = tmp_path / "a" / "b", tmp_path / "empty"
    empty.mkdir()
    for path in (new, empty, new):
        assert RunDir.create(path, settings).settings() == settings


def test_an_earlier_run_is_replaced_as_a_whole_and_other_files_stay(settings, tmp_path):
    RunDir.create(tmp_path, settings)
    for name in FILES[1:]:
        (tmp_path / name).write_text("old")
    (tmp_path / "notes.txt").write_text("mine")
    RunDir.create(tmp_path, settings)
    assert sorted(p.name for p in tmp_path.iterdir()) == ["notes.txt", "settings.json"]


def test_a_folder_that_is_used_for_something_else_is_left_alone(settings, tmp_path):
    (tmp_path / "thesis.tex").write_text("x")
    (tmp_path / "settings.json").write_text('{"theme": "dark"}')
    with pytest.raises(
        ConfigError, match="is not empty and holds no earlier run; name a new or empty folder"
    ):
        RunDir.create(tmp_path, settings)
    assert (tmp_path / "settings.json").read_text() == '{"theme": "dark"}'


def test_a_file_or_a_place_without_permission_is_refused(settings, tmp_path):
    file = tmp_path / "file"
    file.write_text("x")
    with pytest.raises(ConfigError, match="file is a file; name a folder"):
        RunDir.create(file, settings)
    with pytest.raises(ConfigError, match=r"cannot write to .*; choose another --run-dir"):
        RunDir.create(file / "under", settings)
    if os.path.exists("/proc/version"):
        with pytest.raises(ConfigError, match="cannot write to /proc"):
            RunDir.create(rundir.Path("/proc/fthsdp"), settings)


def test_discarding_a_run_removes_only_what_it_created(settings, tmp_path):
    RunDir.create(tmp_path / "run", settings).discard()
    assert not (tmp_path / "run").exists()
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(ConfigError):
        RunDir.create(tmp_path, settings)
    folder = RunDir.create(tmp_path / "b", settings)
    (tmp_path / "b" / "notes.txt").write_text("mine")
    folder.discard()
    assert [p.name for p in (tmp_path / "b").iterdir()] == ["notes.txt"]


def test_the_injected_faults_are_saved_as_a_runnable_schedule(settings, tmp_path):
    shape = JobShape(replicas=3, ranks_per_replica=2)
    folder = RunDir.create(tmp_path, settings)
    faults = (Crash(rank=(2, 1), at=3.5, cause="HBM3 memory"), Crash(rank=(0, 0), step=4, phase="commit"))
    folder.write_schedule(shape, faults)
    assert folder.schedule(shape).faults == faults == faultinject.load(tmp_path / "schedule.json").faults
    folder.write_schedule(shape, [])
    assert folder.schedule(shape).faults == ()


def test_a_summary_is_read_back_and_a_damaged_one_is_reported(settings, tmp_path):
    folder = RunDir.create(tmp_path, settings)
    with pytest.raises(ConfigError, match=r"summary.json cannot be read .*: the run has not ended"):
        folder.summary()
    folder.write_summary({"a": [1, 2.5, "x"]})
    assert folder.summary() == {"a": [1, 2.5, "x"]}
    for damaged, words in (("{", "is not JSON"), ("[]", "is no summary"), ("[" * 100_000, "is not JSON")):
        (tmp_path / "summary.json").write_text(damaged)
        with pytest.raises(ConfigError, match=words):
            folder.summary()


def test_opening_a_path_that_holds_no_run_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="no such folder"):
        RunDir.open(tmp_path / "absent")
    (tmp_path / "file").write_text("x")
    with pytest.raises(ConfigError, match="is a file; name the folder of a run"):
        RunDir.open(tmp_path / "file")
    with pytest.raises(ConfigError, match="is not the folder of a run"):
        RunDir.open(tmp_path)


def test_a_missing_schedule_is_reported(settings, tmp_path):
    folder = RunDir.create(tmp_path, settings)
    with pytest.raises(ScheduleError, match=r"schedule\.json: no such file"):
        folder.schedule(JobShape(replicas=3, ranks_per_replica=2))


def test_a_write_that_fails_leaves_the_old_file(tmp_path, monkeypatch):
    path = tmp_path / "x.json"
    write_atomic(path, b"old")

    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr("os.replace", full)
    with pytest.raises(OSError, match="No space"):
        write_atomic(path, b"new")
    assert path.read_bytes() == b"old" and list(tmp_path.iterdir()) == [path]
