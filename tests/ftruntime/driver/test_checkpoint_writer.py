"""Tests who marks and deletes checkpoints, also if their writer has died, and that no save waits for it."""

import queue
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from ftruntime.checkpoints import PlainStorage, catalogue
from ftruntime.driver.handlers.checkpoint_writer import CheckpointWriter
from ftruntime.driver.handlers.hand_over import HandOver
from ftruntime.protocol.head import Checkpoint
from tests.ftruntime.protocol.builders import after
from tests.ftruntime.protocol.chair import HEAD


def test_a_replica_marks_another_writers_recorded_checkpoint_before_it_exits(tmp_path):
    recorded = [Checkpoint(f"step-{step}-ab", step, "ab", (step,)) for step in (4, 8)]
    keeper = CheckpointWriter(
        SimpleNamespace(after=lambda seconds, act: None), None, PlainStorage(tmp_path, 0), 3, print
    )
    for count, checkpoint in enumerate(recorded, start=1):
        PlainStorage(tmp_path, 0).write(checkpoint.name, np.zeros(1, np.uint8))
        keeper.seen(after(HEAD, checkpoints=tuple(recorded[:count])))
    keeper.close()
    keeper._disk.join()  # as the end of a process does
    assert all((tmp_path / checkpoint.name / "recorded.json").exists() for checkpoint in recorded)


def test_a_save_that_hangs_is_an_alert_and_counts_when_it_ends():
    timers, alerts, results = [], [], []
    is_back = threading.Event()
    loop = SimpleNamespace(
        after=lambda seconds, act: timers.append((seconds, act)), call=lambda act: act(), now=time.monotonic
    )
    snapshots = SimpleNamespace(state_bytes=0, copy_for_checkpoint=lambda then, why: then(b"", why))
    shelf = SimpleNamespace(write=lambda name, state, why: is_back.wait())
    keeper = CheckpointWriter(loop, snapshots, shelf, 3, alerts.append)
    keeper.save("step-4-ab", results.append)
    ((_, overdue),) = timers
    overdue()
    assert alerts == ["checkpoint step-4-ab is overdue: it is not written after 60 s"] and not results
    is_back.set()
    keeper.flush(60)
    assert results == [""]


def leader(shelf):
    loop = SimpleNamespace(after=lambda seconds, act: None, call=lambda act: act(), now=time.monotonic)
    state = np.zeros(8, np.uint8)
    snapshots = SimpleNamespace(state_bytes=8, copy_for_checkpoint=lambda then, why: then(state, why))
    return CheckpointWriter(loop, snapshots, shelf, 1, print)


def save_and_list(writer, step, *others):
    """Save ``step`` with ``writer``, and show all leaders a head that lists only that checkpoint."""
    results = queue.SimpleQueue()
    writer.save(f"step-{step}-0123abcd", results.put)
    assert results.get(timeout=60) == ""
    for one in (writer, *others):
        one.seen(after(HEAD, checkpoints=(Checkpoint(f"step-{step}-0123abcd", step, "ab", (step,)),)))


def steps_in(folder):
    return sorted(int(path.name.split("-")[1]) for path in folder.glob("step-*"))


def test_only_the_leader_that_has_saved_deletes_and_the_next_one_finishes_its_work(tmp_path):
    first, second = leader(PlainStorage(tmp_path, 0)), leader(PlainStorage(tmp_path, 0))
    save_and_list(first, 1)
    first.flush(60)
    first.save("step-2-0123abcd", print)  # and dies before the head lists it
    first.flush(60)
    second.seen(after(HEAD, checkpoints=(Checkpoint("step-2-0123abcd", 2, "ab", (2,)),)))
    second.flush(60)
    assert steps_in(tmp_path) == [1, 2] and (tmp_path / "step-2-0123abcd/recorded.json").exists()
    (tmp_path / "step-1-0123abcd/recorded.json").unlink()  # where a deletion begins
    save_and_list(second, 3)
    second.flush(60)
    assert steps_in(tmp_path) == [3]


def test_a_save_and_its_seal_do_not_wait_for_a_deletion(tmp_path, monkeypatch):
    deletes, may_delete = threading.Event(), threading.Event()
    monkeypatch.setattr(catalogue, "delete", lambda path: deletes.set() or may_delete.wait())
    writer = leader(PlainStorage(tmp_path, 0))
    try:
        save_and_list(writer, 1)
        save_and_list(writer, 2)
        assert deletes.wait(60)
        save_and_list(writer, 3)
        writer.close()
        writer._disk.join(60)
        assert (tmp_path / "step-3-0123abcd/recorded.json").exists()
    finally:
        may_delete.set()


def test_a_failed_save_deletes_what_a_dead_leader_has_left_on_the_disk(tmp_path):
    shelf = PlainStorage(tmp_path, 0)
    for step in (1, 2):
        shelf.write(f"step-{step}-0123abcd", np.zeros(8, np.uint8))
    (tmp_path / "step-3-0123abcd").touch()  # so that the folder cannot be made
    writer, results = leader(shelf), queue.SimpleQueue()
    writer.seen(after(HEAD, checkpoints=(Checkpoint("step-2-0123abcd", 2, "ab", (2,)),)))
    writer.save("step-3-0123abcd", results.put)
    assert results.get(timeout=60)
    writer.flush(60)
    assert steps_in(tmp_path) == [2, 3]


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_restore_waits_for_the_save_of_its_checkpoint_only_if_that_is_not_stored(tmp_path, is_stored):
    may_write, has_read = threading.Event(), threading.Event()

    class SlowShelf(PlainStorage):
        def write(self, name, state, why=""):
            may_write.wait(60)
            super().write(name, state, why)

        def read(self, name, size):
            try:
                return super().read(name, size)
            finally:
                has_read.set()

    if is_stored:
        PlainStorage(tmp_path, 0).write("initial", np.zeros(8, np.uint8))
    writer, results = leader(SlowShelf(tmp_path, 0)), queue.SimpleQueue()
    writer.save("initial", print)
    writer.restore("initial", lambda state, reason: results.put((reason, may_write.is_set())))
    assert has_read.wait(60)
    if not is_stored:
        may_write.set()
    assert results.get(timeout=30) == ("", not is_stored)
    may_write.set()
    writer.flush(60)


def test_a_last_save_hangs_only_once_it_has_stood_still_for_the_limit():
    may_end = threading.Semaphore(0)
    shelf = SimpleNamespace(advances=0, write=lambda name, state, why: may_end.acquire())
    writer, parts = leader(shelf), Mock()
    writer._loop.now = parts.loop.now
    parts.device.snapshots.state_bytes = parts.device.state.step = 0
    hand_over = HandOver(parts, writer, Mock(), bool)
    hand_over.notice()
    writer.save("step-4-ab", print)
    found = []
    for minutes, advances in ((0, 0), (10, 1), (20, 2), (30, 2), (31, 2)):
        parts.loop.now.return_value, shelf.advances = 60.0 * minutes, advances
        found.append(hand_over.is_saving())
    may_end.release()
    assert found == [True, True, True, True, False]
