"""The processes of a job share one log history through files."""

from types import SimpleNamespace

import pytest

from fthsdp import ConfigError
from fthsdp.adapters._log_history import LogHistory


def test_a_step_that_is_logged_again_replaces_its_entry_and_later_steps_are_left_out(tmp_path):
    first, second = LogHistory(tmp_path), LogHistory(tmp_path)
    for entry in ({"loss": 3, "step": 1}, {"eval_loss": 2, "step": 1}, {"loss": 1, "step": 2}):
        first.add(entry)
    second.add({"loss": 4, "step": 1})
    assert first.until(1) == second.until(1) == [{"loss": 4, "step": 1}, {"eval_loss": 2, "step": 1}]


def test_another_replica_adds_the_entry_that_a_kill_has_cut_short(tmp_path):
    killed, survivor = LogHistory(tmp_path), LogHistory(tmp_path)
    entries = [{"loss": 2, "step": 1}, {"loss": 1, "step": 2}]
    for entry in entries:
        killed.add(entry)
        survivor.hold(entry)
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-5])
    assert survivor.add_missed() == entries[1:] and LogHistory(tmp_path).until(2) == entries


def test_a_history_of_a_newer_format_is_refused(tmp_path):
    (tmp_path / "other.jsonl").write_text('{"format": 2}\n')
    with pytest.raises(ConfigError, match="format 2 is newer"):
        LogHistory(tmp_path).until(1)


def test_a_damaged_line_is_passed_over_with_a_warning(tmp_path, capfd):
    (tmp_path / "other.jsonl").write_text("{,}\n")
    assert LogHistory(tmp_path).until(1) == [] and "other.jsonl" in capfd.readouterr().err


@pytest.mark.slow
def test_tensorboards_run_goes_on_after_an_error_of_the_storage(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    from fthsdp.adapters._tensorboard_run import Run

    callback, folder = SimpleNamespace(), tmp_path / "run"
    folder.touch()
    Run(callback).begin_turn(folder)
    folder.unlink()
    writer = callback._SummaryWriter(folder)
    writer.add_scalar("loss", 0.5, 7)
    writer.flush()
    assert [point.step for point in EventAccumulator(str(folder)).Reload().Scalars("loss")] == [7]
