"""Hung threads, waits without end, forked children, and logs that would grow for ever."""

import contextlib
import json
import os
import queue
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from faultinject.checker.reader import LogReader
from ftruntime.control import preflight
from ftruntime.driver import Driver, Settings, journal, watchdog
from ftruntime.driver.handlers import wait_reports as waits
from ftruntime.driver.process import AGAIN, FOR_GOOD
from ftruntime.health.limits import LIVES_KEPT
from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.observe import Observe
from ftruntime.observe.log import Log
from ftruntime.observe.observed_event import ObservedEvent
from ftruntime.protocol.errors import ConfigError
from ftruntime.stores import Where, where
from ftruntime.stores.query import Connect, look
from ftruntime.wire import Loop
from tests.event_logs import whole_log
from tests.ftruntime.stores.served import ROOT, TOKEN, start_store
from tests.ftruntime.wire.pair import turn_until

from .cluster import CONFIG
from .toy import Toy


@pytest.mark.real_time
def test_a_stuck_thread_is_named_with_its_line_unless_the_script_has_paused(monkeypatch):
    monkeypatch.setattr(watchdog, "TICK_S", 0.002)
    release, found = threading.Lock(), queue.SimpleQueue()

    def stuck_in_a_library():
        release.acquire()

    with ThreadPoolExecutor(1) as thread, release:
        dog = watchdog.Watchdog({"training": thread.submit}, 0.02, lambda *hang: found.put(hang))
        dog.paused = True
        dog.start()
        thread.submit(stuck_in_a_library)
        with pytest.raises(queue.Empty):
            found.get(timeout=0.2)
        dog.paused = False
        reason, stack = found.get(timeout=30)
    assert "training thread" in reason and "in stuck_in_a_library (test_limits.py:" in reason
    assert "release.acquire()" in stack


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    process, endpoint = start_store(tmp_path_factory.mktemp("store"))
    with process:
        yield Where((endpoint,))
        process.kill()


@contextlib.contextmanager
def leader(monkeypatch, store, token=TOKEN, replica=0, **more):
    """Of a replica whose other rank never starts. Yields it and a queue of its exit statuses."""
    monkeypatch.setattr(waits, "TICK_S", 0.01)
    monkeypatch.setattr(watchdog, "TICK_S", 600)
    driver, statuses = (
        Driver(Settings(CONFIG, replica, 0, 0, store, token, **more), Toy(0)),
        queue.SimpleQueue(),
    )
    driver._end = statuses.put
    driver.start()
    try:
        yield driver, statuses
    finally:
        driver.stop()


def test_a_wrong_token_or_job_name_ends_ranks_and_launchers(store, monkeypatch, capfd):
    with leader(monkeypatch, store, "the token of another job") as (_, statuses):
        assert statuses.get(timeout=30) == FOR_GOOD
    assert "it refuses the token: set FTHSDP_TOKEN" in capfd.readouterr().err
    with pytest.raises(ConfigError, match="it serves job 'job', not 'llama'"):
        preflight.refuse_second(store, TOKEN.encode(), "llama")


@pytest.mark.real_time
def test_a_rank_that_cannot_join_gives_up(monkeypatch, capfd):
    monkeypatch.setenv("FTHSDP_HANG_SECONDS", "0.1")
    with leader(monkeypatch, where("127.0.0.1:9")) as (_, statuses):
        assert statuses.get(timeout=30) == AGAIN
    assert "connection refused; timed out after 0.1 s (FTHSDP_HANG_SECONDS)" in capfd.readouterr().err


@pytest.mark.real_time
def test_a_long_wait_is_reported_in_status_log_and_standard_error(store, monkeypatch, tmp_path, capfd):
    monkeypatch.setattr(preflight, "LEAVING_S", 0.0)
    log, cause = tmp_path / "log", "cannot join yet, not started: rank 1 of replica 1"
    with leader(monkeypatch, store, replica=1, observe=Observe(log=str(log), publish_s=0.01)):
        turn_until(Loop(), lambda: look(Connect(str(store), "job", TOKEN))["waits"] == [f"replica 1 {cause}"])
        with pytest.raises(ConfigError, match=r"runs already \(replica 1 at 127.0.0.1:"):
            preflight.refuse_second(store, TOKEN.encode(), "job")
        preflight.refuse_second(store, TOKEN.encode(), "job", only=2)
    assert cause in capfd.readouterr().err and cause in log.read_text()


def test_a_store_that_is_given_notice_outlasts_its_ranks(monkeypatch, tmp_path):
    process, endpoint = start_store(tmp_path)
    with process:
        with leader(monkeypatch, Where((endpoint,))) as (driver, _):
            turn_until(Loop(), lambda: driver.store._client is not None and driver.store._client.up)
            process.terminate()
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.4)
        assert process.wait(20) == 0


FORKING = """
import os, pathlib, signal, sys, psutil
from emulator.virtual.workers.ports import free_port
from ftruntime.driver import Driver, Settings
from ftruntime.observe import Observe
from ftruntime.protocol.config import JobConfig
from ftruntime.stores import where
from tests.ftruntime.driver.toy import Toy

folder, before = pathlib.Path(sys.argv[1]), psutil.Process().num_fds()
observe = Observe(log=str(folder / "log"), metrics_port=free_port())
config, store = JobConfig(replicas=3, ranks_per_replica=2), where(sys.argv[2])
driver = Driver(Settings(config, 2, 0, 0, store, sys.argv[3], journal=folder / "j", observe=observe), Toy(0))
driver.start()
while driver.store._client is None or not driver.store._client.up:
    os.sched_yield()
if os.fork() == 0:
    print(psutil.Process().num_fds() - before, flush=True)
    signal.raise_signal(signal.SIGTERM)
    os._exit(0)
print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_a_forked_child_keeps_no_descriptor_of_the_runtime_and_dies_of_sigterm(store, tmp_path):
    command = [sys.executable, "-c", FORKING, tmp_path, str(store), TOKEN]
    output = subprocess.check_output(command, cwd=ROOT, timeout=120, text=True)
    assert output.split() == ["0", str(-signal.SIGTERM)]


def size_of(folder):
    return sum(file.stat().st_size for file in folder.iterdir() if file.is_file())


def test_a_rotated_journal_keeps_its_newest_entries_and_is_no_longer_checked(tmp_path):
    (folder := tmp_path / "journals").mkdir()
    with contextlib.closing(journal.Journal(folder / "a.log", 1000)) as write:
        for number in range(500):
            write(["dropped", 0.0, 0, 1, 0, number])
    kept = [entry[-1] for name in ("a.log.1", "a.log") for entry in LogReader(folder / name)]
    assert size_of(folder) < 2100 and kept == list(range(kept[0], 500))
    with pytest.raises(ConfigError, match="--history"):
        whole_log(tmp_path)


def test_a_full_disk_costs_the_journal_and_not_the_rank(monkeypatch, tmp_path, capfd):
    def full(file, data):
        raise OSError(28, os.strerror(28))

    monkeypatch.setattr(journal, "write_all", full)
    with leader(monkeypatch, where("127.0.0.1:9"), journal=tmp_path / "a.log") as (driver, _):
        driver.journal.dropped(1)
        driver.journal.dropped(2)
    assert capfd.readouterr().err.count("No space left") == 1 and (tmp_path / journal.INCOMPLETE).exists()


def test_a_log_that_two_processes_share_is_rotated_without_a_gap(tmp_path, monkeypatch):
    monkeypatch.setenv("FTHSDP_LOG_MB", "0.001")
    logs = [Log(str(tmp_path / "log"), "json") for _ in range(2)]
    for step in range(200):
        logs[step % 2](ObservedEvent(0.0, "commit", 0, 1, 0, 0, step, {}))
    for log in logs:
        log.close()
    lines = ((tmp_path / "log.1").read_text() + (tmp_path / "log").read_text()).splitlines()
    assert [json.loads(line)["step"] for line in lines] == list(range(200 - len(lines), 200))
    assert 1000 < size_of(tmp_path) < 2300


def test_error_output_is_bounded_on_disk_and_forwarded_whole_without_commands(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FTHSDP_LOG_MB", "0.0001")
    with contextlib.closing(ErrorOutput(Loop(), tmp_path)) as errors:
        for life in range(3 * LIVES_KEPT):
            with errors.file("0-0", life) as file:
                for _ in range(20):
                    os.write(file.fileno(), b"\x1b[31m50%\rKeyError: \x1b[2J\x1b]0;x\x07\n")
                    errors.forward()
        assert errors.last("0-0") == r"KeyError: \x1b[2J\x1b]0;x\x07"
    assert capsys.readouterr().err == "\x1b[31m50%\rKeyError: \\x1b[2J\\x1b]0;x\\x07\n" * 60 * LIVES_KEPT
    assert size_of(tmp_path) < LIVES_KEPT * 260
