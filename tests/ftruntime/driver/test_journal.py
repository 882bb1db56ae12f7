"""A journal on a disk that fills up can be read, and goes on when there is room."""

import os

import pytest

from faultinject.checker.reader import LogReader
from ftruntime.driver.journal import Journal


class Disk:
    """Takes ``room`` more bytes, then none."""

    def __init__(self, monkeypatch):
        self.room = 10**9
        self._write = os.write
        monkeypatch.setattr("os.write", self.write)

    def write(self, file, data):
        if not self.room:
            raise OSError(28, "No space left on device")
        taken = self._write(file, data[: self.room])
        self.room -= taken
        return taken


def test_a_journal_entry_is_written_completely_or_not_at_all(tmp_path, monkeypatch):
    disk, journal = Disk(monkeypatch), Journal(tmp_path / "1-0-0.log")
    journal(["first", 1.0])
    disk.room = 7
    with pytest.raises(OSError, match="No space left"):
        journal(["torn", 2.0])
    disk.room = 10**9
    journal(["second", 3.0])
    journal.close()
    assert list(LogReader(tmp_path / "1-0-0.log")) == [["first", 1.0], ["second", 3.0]]


@pytest.mark.parametrize("left", [b"\x07", b"\x40\0\0\0half of", b"\0" * 9])
def test_reopening_a_journal_cuts_off_a_torn_entry(tmp_path, left):
    path = tmp_path / "launcher.log"
    for word in ("first", "second"):
        journal = Journal(path)
        journal([word, 1.0])
        journal.close()
        path.write_bytes(path.read_bytes() + left)
    Journal(path).close()
    assert list(LogReader(path)) == [["first", 1.0], ["second", 1.0]]


def test_partial_writes_are_continued_until_the_entry_is_complete(tmp_path, monkeypatch):
    disk = Disk(monkeypatch)
    monkeypatch.setattr("os.write", lambda file, data: disk.write(file, data[:5]))
    journal = Journal(tmp_path / "1-0-0.log")
    journal(["long", 1.0, "x" * 100])
    journal.close()
    assert list(LogReader(tmp_path / "1-0-0.log")) == [["long", 1.0, "x" * 100]]


def test_entries_of_each_length_are_read_back_whether_stored_or_deflated(tmp_path):
    entries = [["word", 1.0, "x" * length] for length in range(1100)]
    journal = Journal(tmp_path / "launcher.log")
    for entry in entries:
        journal(entry)
    journal.close()
    assert list(LogReader(tmp_path / "launcher.log")) == entries
