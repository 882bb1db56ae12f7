"""A job that is alive is never taken, and one that is saving after SIGTERM is waited for."""

import errno
import os
import shutil
import signal
import threading
import time

import pytest

from ftruntime.checkpoints.inventory import choose_checkpoints, job_id_of
from ftruntime.protocol.errors import ConfigError
from ftruntime.resume.alive import Sign
from ftruntime.resume.first_checkpoint import first_checkpoint, refuse_live_folder


@pytest.fixture(params=["locks", "no locks", "local locks"])
def holder(request, tmp_path, monkeypatch):
    """Returns a function that starts a process which holds the job's sign."""
    for name, seconds in {"BEAT_S": 0.02, "SILENT_S": 1.0, "DYING_S": 0.1, "LOOK_S": 0.01}.items():
        monkeypatch.setattr(f"ftruntime.resume.alive.{name}", seconds)

    def no_locks(*arguments):
        raise OSError(errno.ENOSYS, "no locks")

    if request.param == "no locks":
        monkeypatch.setattr("fcntl.lockf", no_locks)
    if request.param == "local locks":  # each process stands for a host
        monkeypatch.setattr("fcntl.lockf", lambda *arguments: None)
        monkeypatch.setattr(Sign, "_scope", lambda sign: str(os.getpid()))

    def start(leaves, job_id="a"):
        ours, theirs = os.pipe()
        if not (child := os.fork()):
            sign = Sign(tmp_path, job_id)
            sign.hold()
            if leaves:
                sign.leave()
                time.sleep(0.1)
            os.write(theirs, b"!")
            time.sleep(60)
            os._exit(0)
        os.read(ours, 1)
        request.addfinalizer(lambda: (os.close(ours), os.close(theirs), os.waitpid(child, 0)))
        return child

    return start


@pytest.mark.real_time
def test_a_job_is_free_only_once_its_process_is_killed(holder, tmp_path, monkeypatch):
    child = holder(leaves=False)
    is_free = Sign(tmp_path, "a").is_free()
    monkeypatch.setattr("ftruntime.resume.alive.DYING_S", 30)  # freeing its memory comes before its lock
    os.kill(child, signal.SIGKILL)
    assert not is_free and Sign(tmp_path, "a").is_free()


def kill(child, place):
    """Wait for its end too, since a fork of a large process needs more than the short ``DYING_S`` to die."""
    os.kill(child, signal.SIGKILL)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    for file in place.glob("alive-*.new"):  # the kill may fall between a beat's write and its rename
        file.unlink()


@pytest.mark.real_time
def test_a_start_waits_for_a_job_that_is_leaving(holder, tmp_path):
    killer = threading.Timer(0.5, os.kill, [holder(leaves=True), signal.SIGKILL])
    killer.start()
    assert Sign(tmp_path, "a").is_free() and killer.finished.is_set()


@pytest.mark.real_time
def test_the_slower_of_two_starts_does_not_take_the_job(holder, tmp_path):
    sign = Sign(tmp_path, "a")
    assert sign.is_free()
    child = holder(leaves=False)
    try:
        with pytest.raises(ConfigError, match="has just taken"):
            sign.hold()
    finally:
        kill(child, tmp_path)


@pytest.mark.real_time
@pytest.mark.parametrize("has_copy", [False, True])
def test_a_launcher_with_its_own_folder_of_one_path_takes_no_live_job(holder, tmp_path, has_copy):
    def launch():
        refuse_live_folder(folder)
        first_checkpoint(folder, choose_checkpoints(folder, str(tmp_path), ["train.py"]), None)

    folder = tmp_path / "run"
    launch()
    child = holder(leaves=False, job_id=job_id_of(folder))
    if not has_copy:
        shutil.rmtree(folder)
    try:
        with pytest.raises(ConfigError, match=r"stop it first.*--checkpoints"):
            launch()
    finally:
        kill(child, tmp_path)
    launch()
    assert not list(tmp_path.glob("alive-*"))


@pytest.mark.real_time
def test_a_killed_job_continues_where_its_checkpoints_were_moved(holder, tmp_path):
    folder, moved = tmp_path / "run", tmp_path / "moved"
    choose_checkpoints(folder, str(tmp_path), ["train.py"])
    kill(holder(leaves=False, job_id=job_id_of(folder)), tmp_path)
    moved.mkdir()
    shutil.move(*tmp_path.glob("alive-*"), moved)
    refuse_live_folder(folder, str(moved))
    sign = Sign(choose_checkpoints(folder, str(moved), ["train.py"]), job_id_of(folder))
    sign.hold()
    sign.close()
    assert not list(moved.glob("alive-*"))
