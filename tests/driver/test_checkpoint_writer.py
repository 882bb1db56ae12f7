"""Checkpoints that came on record are marked as such, whoever has written them and died since."""

from __future__ import annotations

from types import SimpleNamespace

from ftruntime.checkpoints import PlainShelf
from ftruntime.driver.handlers.checkpoint_writer import CheckpointWriter
from ftruntime.protocol.head import Checkpoint


def test_who_did_not_write_a_checkpoint_marks_it_before_it_ends(tmp_path):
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
