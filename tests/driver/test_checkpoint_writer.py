"""Tests that recorded checkpoints are marked on disk even if their writer has died."""

from __future__ import annotations

import threading
from types import SimpleNamespace

from ftruntime.checkpoints import PlainShelf
from ftruntime.driver.handlers.checkpoint_writer import CheckpointWriter
from ftruntime.protocol.head import Checkpoint


def test_a_replica_marks_another_writers_recorded_checkpoint_before_it_exits(tmp_path):
    recorded = [Checkpoint(f"step-{step}-ab", step, "ab", (step,)) for step in (4, 8)]
    keeper = CheckpointWriter(
        SimpleNamespace(after=lambda seconds, act: None), None, PlainShelf(tmp_path, 0), 3, print
    )
    for count, checkpoint in enumerate(recorded, start=1):
        (tmp_path / checkpoint.name).mkdir()
        keeper.seen(SimpleNamespace(checkpoints=tuple(recorded[:count])))
    keeper.close()
    keeper._disk.join()  # as the end of a process does
    assert all((tmp_path / checkpoint.name / "recorded.json").exists() for checkpoint in recorded)


def test_a_save_that_hangs_is_an_alert_and_then_a_failure():
    timers, alerts, results = [], [], []
    is_back = threading.Event()
    loop = SimpleNamespace(after=lambda seconds, act: timers.append((seconds, act)), call=lambda act: act())
    snapshots = SimpleNamespace(state_bytes=0, copy_for_checkpoint=lambda then, why: then(b"", why))
    shelf = SimpleNamespace(write=lambda name, state, why: is_back.wait())
    keeper = CheckpointWriter(loop, snapshots, shelf, 3, alerts.append)
    keeper.save("step-4-ab", results.append)
    (_, overdue), (_, give_up) = sorted(timers)
    overdue()
    assert alerts == ["checkpoint step-4-ab is overdue: it is not written after 60 s"] and not results
    give_up()
    is_back.set()
    keeper.flush(60)
    assert results == ["the storage has not answered within 300 s"]
