"""What a rank shows its launcher after its loop, tick by tick, and what the launcher records of that."""

import _thread
import contextlib
import multiprocessing
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from ftruntime.health.failure_record import COMPUTES_DIFFERENTLY, DAMAGED_CHECKPOINT, HANG, FailureRecord
from ftruntime.health.heartbeat import Cleanup, RankError, Slot
from ftruntime.health.step_count import StepCount, step_counter
from ftruntime.launch.hosts import LifeReport, RankReport
from ftruntime.launch.ranks import exit_watch, traffic
from ftruntime.launch.ranks.families import WORKING_BYTES_PER_S, WORKING_SHARE
from ftruntime.launch.rules.diagnosis import diagnose
from ftruntime.launch.rules.failure import Failure
from tests.ftruntime.driver.launchers import view_of

LIBRARY = {"__name__": "torch.distributed.distributed_c10d"}
exec("def barrier(meanwhile):\n    return meanwhile()", LIBRARY)
barrier = LIBRARY["barrier"]


def describe(error):
    return RankError(FailureRecord(0, type(error).__name__, str(error)), 1, time.time(), 10.0)


class Rank:
    """Lets the test's thread be a rank's, and runs the ticks of its watch without their pauses."""

    def __init__(self):
        self.slot, self.watch = Slot.create(0), exit_watch.ExitWatch()

    def tick(self, count=1, before=lambda: None):
        """Return in which of ``count`` ticks the rank has advanced."""
        found = []
        for _ in range(count):
            before()
            advances = self.slot.read_cleanup()[1]
            self.watch._tick()
            found.append(self.slot.read_cleanup()[1] > advances)
        return found

    @property
    def error(self):
        error = self.slot.read_cleanup()[2].error
        return error and error.record.message

    def catch(self, handler=lambda: None):
        try:
            raise StopIteration("first")
        except StopIteration as error:
            self.watch.failed(error, has_ended=False)
            handler()
            return error


@pytest.fixture(autouse=True)
def own_threads(monkeypatch):
    """The watch would take a thread that an earlier test has left for one of the script."""
    threads_now = threading.enumerate
    earlier = set(threads_now()) - {threading.current_thread()}
    monkeypatch.setattr(threading, "enumerate", lambda: [one for one in threads_now() if one not in earlier])


@pytest.fixture
def rank(monkeypatch):
    rank = Rank()
    monkeypatch.setattr(Slot, "own", lambda: rank.slot)
    rank.watch.open(describe)
    rank.watch._is_watching = True
    rank.watch.left_loop()
    return rank


@contextlib.contextmanager
def threads(count):
    """Start idle threads, and yield a function that lets each run a task."""
    inboxes = [queue.SimpleQueue() for _ in range(count)]
    done = queue.SimpleQueue()

    def run(task):
        for inbox in inboxes:
            inbox.put(task)
            done.get()

    def serve(inbox):
        while task := inbox.get():
            done.put(task())

    for inbox in inboxes:
        threading.Thread(target=serve, args=[inbox], daemon=True).start()
    try:
        yield run
    finally:
        for inbox in inboxes:
            inbox.put(None)


def read_bytes():
    return int(Path("/proc/thread-self/io").read_bytes().split()[1])


@pytest.mark.parametrize("polls", [False, True])
def test_the_watch_of_many_threads_reads_too_little_to_look_like_work(rank, polls):
    def ticks():  # without the launcher's reads of the slot, which this thread would count
        for _ in range(60):
            polls and run(int)
            rank.watch._tick()

    with threads(100) as run:
        before = read_bytes()
        barrier(ticks)
        assert (read_bytes() - before) / 60 < WORKING_BYTES_PER_S / 4


def test_costly_scans_are_rare_and_show_an_upload_without_a_gap(rank, monkeypatch):
    spent, sent = [0.0], [0]

    def scan_many_sockets(pids):
        spent[0] += 0.1
        return {os.getpid(): {"socket": sent[0]}}

    def upload():
        sent[0] += 2 * WORKING_BYTES_PER_S

    monkeypatch.setattr(traffic, "moved_bytes", scan_many_sockets)
    monkeypatch.setattr(time, "thread_time", lambda: spent[0])
    working, idle = barrier(lambda: (rank.tick(100, upload), rank.tick(100)))
    assert all(working) and not any(idle[50:])
    assert spent[0] / 200 < WORKING_SHARE / 4


@pytest.mark.parametrize("to", ["file", "socket"])
def test_an_upload_of_a_rank_without_an_error_advances(rank, tmp_path, monkeypatch, to):
    monkeypatch.setattr(time, "thread_time", float)  # or the host's other sockets could make scans rare
    with socket.create_server(("127.0.0.1", 0)) as server:
        sender, receiver = socket.create_connection(server.getsockname()), server.accept()[0]
        with sender, receiver, threads(1) as run:

            def upload():
                if to == "file":
                    return (tmp_path / "file").write_bytes(bytes(25_000))
                return sender.sendall(bytes(25_000)), receiver.recv(25_000, socket.MSG_WAITALL)

            working, idle = barrier(lambda: (rank.tick(30, lambda: run(upload)), rank.tick(30)))
    assert all(any(working[start : start + 10]) for start in range(20)) and not any(idle[20:])


def test_a_caught_error_gives_way_to_a_later_one(rank):
    rank.catch()
    rank.watch.failed(OSError("second"), has_ended=True)
    assert rank.error == "second"


def test_a_caught_error_gives_way_to_one_that_is_being_handled(rank):
    rank.catch()
    try:
        raise OSError("second")
    except OSError:
        barrier(rank.tick)
    assert rank.error == "second"


@pytest.mark.parametrize("hang", [barrier, lambda tick: tick()], ids=["in a collective", "in the script"])
def test_a_hang_after_a_caught_error_has_no_error(rank, hang):
    rank.catch(lambda: hang(rank.tick))
    assert rank.error == "first"
    hang(rank.tick)
    assert rank.error is None


def test_an_error_stays_while_others_follow_from_it(rank):
    first = rank.catch(lambda: rank.watch.failed(OSError("in the handler"), has_ended=False))
    later = OSError("from the handler")
    later.__context__ = first
    rank.watch.failed(later, has_ended=True)
    rank.tick()
    assert rank.error == "first"


@contextlib.contextmanager
def thread_in(rank, wait, daemon=False):
    """Start a thread, older than the end of the loop, that calls ``wait`` with an event."""
    over = threading.Event()
    rank.watch.in_loop(shows_its_end=True)
    thread = threading.Thread(target=wait, args=[over], daemon=daemon)
    thread.start()
    rank.watch.left_loop()
    try:
        yield
    finally:
        over.set()
        thread.join()


def waits_after_an_error(rank):
    rank.catch(lambda: barrier(lambda: rank.tick(10, lambda: time.sleep(0.01))))
    assert rank.error == "first"
    return rank.slot.read_cleanup()[2].waits


def sleeps(over):
    while not over.is_set():
        time.sleep(0.05)


def awaits_a_future(over):
    future = Future()
    # As a native library's, this thread is unknown to ``threading``.
    _thread.start_new_thread(lambda: future.set_result(over.wait()), ())
    future.result()


@pytest.mark.parametrize(
    ("wait", "waits"),
    [
        (threading.Event.wait, True),
        (lambda over: over.wait(600), False),
        (sleeps, False),
        (awaits_a_future, False),
    ],
    ids=["for a thread", "with a timeout", "sleeps", "for a future"],
)
def test_a_thread_keeps_the_full_limit_unless_nothing_can_wake_it(rank, wait, waits):
    with thread_in(rank, wait):
        assert waits_after_an_error(rank) == waits


def test_a_thread_that_a_daemon_may_wake_keeps_the_full_limit_and_a_daemon_alone_does_not(rank):
    with thread_in(rank, sleeps, daemon=True):
        assert waits_after_an_error(rank)
        with thread_in(rank, threading.Event.wait):
            assert not waits_after_an_error(rank)


def test_a_thread_that_sleeps_has_no_more_than_the_full_limit(rank, monkeypatch):
    monkeypatch.setenv("FTHSDP_HANG_SECONDS", "5")
    with thread_in(rank, sleeps):
        assert waits_after_an_error(rank)


@pytest.mark.parametrize("daemon", [False, True])
def test_a_process_that_python_would_wait_for_keeps_the_full_limit(rank, daemon):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600], daemon=daemon)
    child.start()
    try:
        assert waits_after_an_error(rank) == daemon
    finally:
        child.kill()
        child.join()


def test_an_idle_pool_does_not_keep_the_full_limit_even_beside_a_daemon(rank):
    with thread_in(rank, sleeps, daemon=True), ThreadPoolExecutor(1) as pool:
        worker = pool.submit(threading.get_ident).result()
        while sys._current_frames()[worker].f_code.co_name != "_worker":
            time.sleep(0.001)
        assert waits_after_an_error(rank)


@pytest.fixture
def plain(monkeypatch):
    rank = Rank()
    monkeypatch.setattr(Slot, "own", lambda: rank.slot)
    rank.watch._is_watching = True
    rank.watch.start()
    return rank


def shown_in_handler(rank, error, before=lambda: None, wait=barrier):
    try:
        raise error
    except BaseException:
        before()
        wait(lambda: rank.tick(3))
        return rank.slot.read_cleanup()


def test_without_a_trainer_an_error_is_shown_but_starts_no_clock(plain):
    beat, advances, cleanup = shown_in_handler(plain, KeyError(1))
    assert (beat, advances, cleanup.waits, cleanup.error.record.kind) == (0, 0, False, "KeyError")
    plain.tick()
    assert plain.slot.read_cleanup()[2] is None, "the script has gone on"
    plain.watch.script_ended(SystemExit(3))
    barrier(lambda: plain.tick(3))
    beat, _, cleanup = plain.slot.read_cleanup()
    assert (beat, cleanup.waits, cleanup.error.status) == (0, False, 3)


@pytest.mark.parametrize("error", [StopIteration(), SystemExit(0)], ids=repr)
def test_what_is_no_failure_is_not_shown(plain, error):
    assert shown_in_handler(plain, error)[2] is None


def test_the_error_of_a_handler_that_works_is_not_shown(plain):
    assert shown_in_handler(plain, KeyError(), wait=lambda tick: tick())[2] is None


def test_a_script_that_trains_in_its_handler_has_gone_on(plain, monkeypatch):
    def train():
        plain.tick()
        monkeypatch.setattr(step_counter, "count", StepCount(step=step_counter.count.step + 1))

    assert shown_in_handler(plain, FileNotFoundError(), train)[2] is None


def test_a_trainer_that_is_made_in_a_handler_has_gone_on(plain):
    def make_trainer():
        plain.watch.open(describe)
        plain.watch.before_loop()

    assert shown_in_handler(plain, FileNotFoundError(), make_trainer)[2] == Cleanup(None, waits=True)


@pytest.mark.parametrize("shows_its_end", [False, True])
def test_a_handler_in_a_loop_is_shown_only_if_the_loop_may_have_ended_unseen(rank, shows_its_end):
    rank.watch.in_loop(shows_its_end)
    cleanup = shown_in_handler(rank, KeyError())[2]
    assert (
        cleanup is None
        if shows_its_end
        else (cleanup.error.record.kind, cleanup.waits) == ("KeyError", False)
    )


POOL = """
import os, queue, threading, time
from concurrent.futures import ThreadPoolExecutor
from ftruntime.health.heartbeat import VARIABLE, Slot
from ftruntime.launch.ranks import exit_watch
from tests.ftruntime.launch.test_exit_watch import describe

exit_watch.TICK_S, exit_watch.SCAN_SHARE = 0.02, 1e9
slot, watch = Slot.create(0), exit_watch.exit_watch
os.environ[VARIABLE] = slot.address
batches, has_saved, has_uploaded = queue.Queue(1), threading.Event(), threading.Event()

def prefetch():
    while not has_uploaded.wait(0.01):
        with open(os.devnull, "wb") as file:
            file.write(bytes(200_000))
    while True:
        batches.put(0)

def show():
    def after(ticks):
        until = watch._ticks + ticks
        while watch._ticks < until:
            time.sleep(0.01)
        return slot.read_cleanup()[1:]

    for ends in (has_saved.set, has_uploaded.set, lambda: os._exit(0)):
        (before, _), (advances, cleanup) = after(30), after(30)
        print(cleanup.waits, advances > before, flush=True)
        ends()

ThreadPoolExecutor(1, "ft-write").submit(has_saved.wait)
ThreadPoolExecutor(1).submit(prefetch)
threading.Thread(target=show, name="ft-show", daemon=True).start()
watch.open(describe)
watch.failed(OSError(), has_ended=True)
"""


@pytest.mark.slow
def test_a_pool_is_waited_for_like_any_thread_once_the_pools_of_the_runtime_have_ended():
    root = Path(__file__).parents[3]
    result = subprocess.run(
        [sys.executable, "-c", POOL], cwd=root, capture_output=True, text=True, timeout=120
    )
    assert result.stdout.splitlines() == ["False False", "False True", "True False"], result.stderr


@pytest.mark.parametrize(
    ("stored", "kept"),
    [(None, "OSError"), (HANG, "OSError"), (COMPUTES_DIFFERENTLY,) * 2, (DAMAGED_CHECKPOINT, None)],
)
def test_a_blocked_exit_keeps_what_the_rank_has_recorded(stored, kept):
    record, view = stored and FailureRecord(3, stored, "why"), view_of([0], 1)
    view.supervisor.blocked_error = lambda replica: describe(OSError())
    end = diagnose(LifeReport({0: RankReport(0, "a", "a", raised=record)}), view, 0, Failure("it is overdue"))
    assert (end.record and end.record.kind, end.node) == (kept, "a" if kept else "")
