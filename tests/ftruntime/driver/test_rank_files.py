"""The files of many ranks are spread over folders, and are read only when they have changed."""

import contextlib
from collections import Counter
from pathlib import Path

import pytest

from ftruntime.driver.journal import INCOMPLETE, Journal, delete_journal
from ftruntime.launch.ranks import error_output
from ftruntime.launch.ranks.error_output import ErrorOutput
from ftruntime.log.clock_names import UNKNOWN, recorded_clocks
from ftruntime.log.rank_files import POSITIONS, rank_files, rank_name
from ftruntime.wire import Loop
from tests.ftruntime.wire.pair import turn_until


def test_no_folder_holds_more_than_a_fixed_number_of_a_replicas_ranks():
    folders = Counter(Path(rank_name(3, position)).parent for position in range(8192))
    assert max(folders.values()) == POSITIONS and rank_name(3, 63) == "3-63"


def test_a_journal_in_a_subfolder_is_found_and_marks_the_top_folder(tmp_path):
    path = tmp_path / f"{rank_name(1, 100)}-0.log"
    Journal(path).close()
    assert rank_files(tmp_path, "*.log") == [path] and recorded_clocks(tmp_path, "rank") != {UNKNOWN}
    delete_journal(path)
    assert (tmp_path / INCOMPLETE).exists()


@pytest.mark.parametrize("watched", [True, False])
def test_error_files_are_read_only_after_a_write_unless_they_cannot_be_watched(
    tmp_path, monkeypatch, capsys, watched
):
    monkeypatch.setattr(error_output, "POLL_S", 0.001)
    loop = Loop()
    reads = []

    def idle():
        reads.clear()
        over = []
        loop.after(0.05, lambda: over.append(True))
        turn_until(loop, lambda: over)
        return len(reads)

    with contextlib.closing(ErrorOutput(loop, tmp_path)) as errors, errors.file(rank_name(0, 70), 0) as file:
        errors._changes.complete &= watched
        forward = errors._forward
        monkeypatch.setattr(errors, "_forward", lambda output: reads.append(forward(output)))
        turn_until(loop, lambda: reads)
        assert (idle() == 0) == errors._changes.complete
        for line in (b"first\n", b"second\n"):
            file.write(line)
            file.flush()
            turn_until(loop, lambda line=line: line.decode() in capsys.readouterr().err)
