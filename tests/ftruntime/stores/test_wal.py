"""Tests which damage to the write-ahead log counts as a torn write after a power cut, and which is
refused."""

import gc
import random
import tracemalloc

import pytest

from conformance.stores.values import cas, heads
from ftruntime.protocol.head import successor
from ftruntime.protocol.store import Cas
from ftruntime.stores import DamagedLog, wal
from ftruntime.stores.durable import DurableRegister, register_in
from ftruntime.stores.wal import WriteAheadLog

PAGE = 4096
LARGE = random.Random(1).randbytes(5 * PAGE)


def _log(path, *bodies):
    log = WriteAheadLog(path)
    list(log.replay())
    for body in bodies:
        log.append(body)
    log.close()
    return path.read_bytes()


def _replayed(path, content):
    path.write_bytes(content)
    log = WriteAheadLog(path)
    try:
        return list(log.replay())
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


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(wal, "_PIECE_BYTES", PAGE)


def test_records_longer_than_a_piece_are_read_and_found_behind_damage(tmp_path, small_pieces):
    path = tmp_path / "log"
    content = bytearray(_log(path, LARGE, LARGE))
    assert _replayed(path, content) == [LARGE, LARGE]
    assert _replayed(path, content[:-1] + bytes([content[-1] ^ 1])) == [LARGE]
    content[100] ^= 1
    with pytest.raises(DamagedLog, match="is damaged at byte 8"):
        _replayed(path, content)


def test_a_reader_takes_no_record_that_is_being_appended_for_damage(tmp_path):
    path = tmp_path / "log"
    whole = _log(path, b"one", b"two", b"three")
    path.write_bytes(whole[:28])
    records = wal.each_record(path)
    assert next(records) == b"one"
    path.write_bytes(whole)
    assert list(records) == []


@pytest.fixture
def no_collections():
    """A full collection empties Python's lists of free tuples, and tracemalloc counts their refilling."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def _peak_bytes(folder, changes, fault, read):
    """Return the memory that ``read`` needs for a store with so many ``changes``, and the log's size."""
    store = DurableRegister(folder, history=True)
    store.execute(cas(None, heads(1)[0]), 0.0)
    for number in range(changes):
        store.execute(Cas(*store.register.head.order, successor(store.register.head)), 0.0)
        if number % 10 == 9:
            store.commit()
    store.close()
    log = folder / "store.wal"
    content = bytearray(log.read_bytes())
    if fault == "torn":
        content += content[8:100]
    elif fault == "length":
        content[8:12] = (len(content) - 100).to_bytes(4, "little")
    peaks = []
    for _ in range(2):  # now and then, a Path makes Python rebuild its table of interned strings
        log.write_bytes(content)
        tracemalloc.start()
        try:
            if fault == "length":
                with pytest.raises(DamagedLog, match="is damaged at byte 8"):
                    read(folder)
            else:
                assert read(folder).head == store.register.head
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    return min(peaks), len(content)


def _started(folder):
    store = DurableRegister(folder)
    store.close()
    return store.register


@pytest.mark.usefixtures("no_collections")
@pytest.mark.parametrize("fault", ["none", "torn", "length"])
@pytest.mark.parametrize("read", [_started, register_in], ids=["start", "status"])
def test_a_log_of_ten_times_the_length_is_read_in_the_same_memory(tmp_path, small_pieces, read, fault):
    (young, short), (old, long) = (_peak_bytes(tmp_path / str(n), n, fault, read) for n in (150, 1500))
    assert long > 9 * short and old < 1.5 * young
