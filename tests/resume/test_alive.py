"""A job that is alive is never taken, and one that is saving after SIGTERM is waited for."""

import errno
import os
import signal
import threading
import time

import pytest

from ftruntime.resume.alive import Sign


@pytest.fixture(params=["locks", "no locks"])
def holder(request, tmp_path, monkeypatch):
    """Returns a function that starts a process which holds the job's sign."""
    for name, seconds in {"BEAT_S": 0.02, "SILENT_S": 1.0, "DYING_S": 0.1, "LOOK_S": 0.01}.items():
        monkeypatch.setattr(f"ftruntime.resume.alive.{name}", seconds)

    def no_locks(*arguments):
        raise OSError(errno.ENOSYS, "no locks")

    if request.param == "no locks":
        monkeypatch.setattr("fcntl.lockf", no_locks)

    def start(leaves):
        ours, theirs = os.pipe()
        if not (child := os.fork()):
            sign = Sign(tmp_path, "a")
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
def test_a_job_is_free_only_once_its_process_is_killed(holder, tmp_path):
    child = holder(leaves=False)
    is_free = Sign(tmp_path, "a").is_free()
    os.kill(child, signal.SIGKILL)
    assert not is_free and Sign(tmp_path, "a").is_free()


@pytest.mark.real_time
def test_a_start_waits_for_a_job_that_is_leaving(holder, tmp_path):
    killer = threading.Timer(0.5, os.kill, [holder(leaves=True), signal.SIGKILL])
    killer.start()
    assert Sign(tmp_path, "a").is_free() and killer.finished.is_set()
