"""Tests that recorded checkpoints are marked on disk even if their writer has died."""

from __future__ import annotations

from types import SimpleNamespace

from ftruntime.checkpoints import PlainShelf
from ftruntime.driver.handlers.checkpoint_writer import CheckpointWriter
from ftruntime.protocol.head import Checkpoint


def test_a_replica_marks_another_writers_recorded_checkpoint_before_it_exits(tmp_path):
    recorded = [Checkpoint(f"step-{step}-ab", step, "ab", (step,)) for step in (4, 8)]
    keeper = CheckpointWriter(
        SimpleNamespace(after=lambda seconds, act: None), None, PlainShelf(tmp_path, 0), 3
    )
    for count, checkpoint in enumerate(recorded, start=1):
        (tmp_path / checkpoint.name).mkdir()
        keeper.seen(SimpleNamespace(checkpoints=tuple(recorded[:count])))
    keeper.close()
    keeper._disk.shutdown(wait=True)  # as the end of a process does
    assert all((tmp_path / checkpoint.name / "recorded.json").exists() for checkpoint in recorded)
