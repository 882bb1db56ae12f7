"""Tests which damage to the write-ahead log counts as a torn write after a power cut, and which is
refused."""

from __future__ import annotations

import random

import pytest

from ftruntime.stores import DamagedLog, WriteAheadLog

PAGE = 4096
LARGE = random.Random(1).randbytes(5 * PAGE)


def _log(path, *bodies):
    log = WriteAheadLog(path)
    log.replay()
    for body in bodies:
        log.append(body)
    log.close()
    return path.read_bytes()


def _replayed(path, content):
    path.write_bytes(content)
    log = WriteAheadLog(path)
    try:
        return log.replay()
    finally:
        log.close()


@pytest.mark.parametrize("zeros", [1, 8, 9, PAGE])
def test_a_record_with_a_length_but_no_body_is_cut_off(tmp_path, zeros):
    path = tmp_path / "log"
    content = _log(path, b"one", b"two")
    assert _replayed(path, content + bytes(zeros)) == [b"one", b"two"]
    assert path.read_bytes() == content


def test_any_pages_of_the_last_record_may_be_missing(tmp_path):
    path = tmp_path / "log"
    content = _log(path, b"one")
    longer = _log(path, LARGE)
    for missing in range(len(content), len(longer), PAGE):
        torn = longer[:missing] + bytes(min(PAGE, len(longer) - missing)) + longer[missing + PAGE :]
        assert len(torn) == len(longer) and _replayed(path, torn) == [b"one"]
        assert path.read_bytes() == content


def test_a_preallocated_file_without_content_counts_as_a_new_log(tmp_path):
    assert _replayed(tmp_path / "log", bytes(8)) == []


def test_a_log_overwritten_with_zeros_is_not_taken_for_a_new_one(tmp_path):
    """Somebody was told of what stood there."""
    with pytest.raises(DamagedLog, match="log is not a log of a store: move it away"):
        _replayed(tmp_path / "log", bytes(PAGE))


@pytest.mark.parametrize("at", range(11))
def test_damage_before_a_complete_record_is_refused_and_not_cut_off(tmp_path, at):
    """Also a length that points beyond the end, or to nothing."""
    path = tmp_path / "log"
    content = bytearray(_log(path, b"one", b"two", b"three"))
    content[8 + at] ^= 0xFF
    with pytest.raises(DamagedLog, match="is damaged at byte 8 and goes on afterwards"):
        _replayed(path, content)
