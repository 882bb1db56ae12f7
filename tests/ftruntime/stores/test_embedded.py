"""Runs the store conformance suite on the embedded store, with further tests of its log."""

import errno
import fcntl
import itertools
import os
import socket

import pytest

from conformance.stores import ConsensusStoreConformance
from conformance.stores.values import TTL, cas, heads, record
from ftruntime.protocol import store as s
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import MemberId
from ftruntime.stores import DamagedLog, RankEndpoint, claim, history_of
from ftruntime.stores import durable as durable_file
from ftruntime.stores.durable import DurableRegister
from ftruntime.stores.serve import main
from ftruntime.stores.wal import WriteAheadLog
from ftruntime.wire import Endpoint

from .disk import fill, small_disk
from .served import TOKEN, Embedded


@pytest.mark.slow
@pytest.mark.quick
class TestEmbedded(ConsensusStoreConformance):
    capabilities = frozenset({"durable", "relayed", "seats"})

    @pytest.fixture
    def served(self, tmp_path):
        server = Embedded(tmp_path)
        yield server.served
        server.kill()


# -- the log -------------------------------------------------------------------------------------


def _written(folder, **options):
    """A register with three heads, a record, a lease, and a seat."""
    kept, before = DurableRegister(folder, **options), None
    for head in heads(3):
        kept.execute(cas(before, head), 1.0)
        before = head
        kept.commit()
    kept.execute(s.Put(record(0, 1)), 2.0)
    kept.execute(s.Renew(MemberId(0, 1), TTL), 3.0)
    kept.sit(RankEndpoint(0, 1, 0, Endpoint("::1", 5)))
    kept.commit()
    kept.close()
    return kept


def _same(one, other):
    assert one.register.view() == other.register.view()
    assert one.seats == other.seats


def test_the_register_is_restored_from_its_log(tmp_path):
    _same(_written(tmp_path), DurableRegister(tmp_path))


def test_a_torn_record_is_cut_off_wherever_it_is_torn(tmp_path):
    written = _written(tmp_path / "whole")
    content = (tmp_path / "whole" / "store.wal").read_bytes()
    last = DurableRegister(tmp_path / "whole")
    last.execute(s.Put(record(0, 1, 9)), 4.0)
    last.commit()
    longer = (tmp_path / "whole" / "store.wal").read_bytes()
    for end in range(len(content), len(longer)):
        folder = tmp_path / str(end)
        folder.mkdir()
        (folder / "store.wal").write_bytes(longer[:end])
        _same(written, DurableRegister(folder))
        assert (folder / "store.wal").read_bytes() == content


def test_damage_in_the_middle_is_refused(tmp_path, monkeypatch, capsys):
    _written(tmp_path)
    path = tmp_path / "store.wal"
    content = bytearray(path.read_bytes())
    content[20] ^= 1
    path.write_bytes(content)
    with pytest.raises(DamagedLog, match="is damaged at byte 8"):
        DurableRegister(tmp_path)
    monkeypatch.setenv("FTHSDP_TOKEN", TOKEN)
    assert main(["--folder", str(tmp_path), "--port", "0"]) == 1
    assert "damaged at byte 8" in capsys.readouterr().err


def test_a_file_that_is_no_log_is_refused(tmp_path):
    (tmp_path / "store.wal").write_bytes(b"something else")
    with pytest.raises(DamagedLog, match="not a log of a store"):
        DurableRegister(tmp_path)


def test_a_large_log_is_compacted_to_the_current_state(tmp_path, monkeypatch):
    monkeypatch.setattr(durable_file, "COMPACT", 500)
    written = _written(tmp_path)
    assert (tmp_path / "store.wal").stat().st_size < 500
    _same(written, DurableRegister(tmp_path))


def test_the_history_contains_every_change(tmp_path, monkeypatch):
    monkeypatch.setattr(durable_file, "COMPACT", 500)
    _written(tmp_path, history=True)
    kinds = [type(carried.request) for carried in history_of(tmp_path)]
    assert kinds == [s.Cas, s.Cas, s.Cas, s.Put, s.Renew]


def test_a_folder_keeps_its_history_when_reopened_without_the_history_option(tmp_path, monkeypatch):
    monkeypatch.setattr(durable_file, "COMPACT", 500)
    _written(tmp_path, history=True)
    again = DurableRegister(tmp_path)
    again.execute(s.Renew(MemberId(1, 1), TTL), 9.0)
    again.commit()
    assert len(list(history_of(tmp_path))) == 6


def test_a_renewal_that_changes_nothing_is_not_written(tmp_path):
    kept = DurableRegister(tmp_path)
    kept.execute(s.Renew(MemberId(0, 1), TTL), 1.0)
    kept.commit()
    size = (tmp_path / "store.wal").stat().st_size
    kept.execute(s.Renew(MemberId(0, 1), TTL), 2.0)
    kept.commit()
    assert (tmp_path / "store.wal").stat().st_size == size


def test_a_later_start_of_a_rank_replaces_its_address(tmp_path):
    kept, endpoint = DurableRegister(tmp_path), Endpoint("127.0.0.1", 1)
    assert kept.sit(RankEndpoint(0, 0, 1, endpoint))
    assert not kept.sit(RankEndpoint(0, 0, 1, endpoint))
    assert not kept.sit(RankEndpoint(0, 0, 0, Endpoint("127.0.0.1", 2)))
    assert kept.sit(RankEndpoint(0, 0, 2, Endpoint("127.0.0.1", 3)))


def test_a_store_without_a_token_does_not_serve(tmp_path, monkeypatch, capsys):
    monkeypatch.delenv("FTHSDP_TOKEN", raising=False)
    assert main(["--folder", str(tmp_path)]) == 1
    assert "token has 0 characters" in capsys.readouterr().err


def test_changes_committed_together_are_dropped_together_when_torn(tmp_path):
    """The disk may have the later ones and not the first."""
    written = _written(tmp_path)
    path = tmp_path / "store.wal"
    content = path.read_bytes()
    last = DurableRegister(tmp_path)
    for incarnation in (2, 3):
        last.execute(s.Put(record(0, incarnation)), 4.0)
    last.commit()
    last.close()
    longer = bytearray(path.read_bytes())
    longer[len(content) : len(content) + 20] = bytes(20)
    path.write_bytes(longer)
    _same(written, DurableRegister(tmp_path))


def test_a_compacted_log_has_no_history(tmp_path, monkeypatch):
    monkeypatch.setattr(durable_file, "COMPACT", 500)
    _written(tmp_path)
    with pytest.raises(ConfigError, match="has had --history from its first launch"):
        list(history_of(tmp_path))


def test_a_record_of_another_version_is_refused_in_one_line(tmp_path, monkeypatch, capsys):
    log = WriteAheadLog(tmp_path / "store.wal")
    list(log.replay())
    log.append(b"\x91\xa5Later")
    log.close()
    monkeypatch.setenv("FTHSDP_TOKEN", TOKEN)
    assert main(["--folder", str(tmp_path), "--port", "0"]) == 1
    assert "store.wal is of another version" in capsys.readouterr().err


def test_a_full_disk_loses_no_acknowledged_change_and_the_store_resumes_with_room(tmp_path):
    with small_disk(tmp_path / "disk") as disk:
        kept, reported = DurableRegister(disk), None
        ballast = fill(disk)
        with pytest.raises(OSError, match="No space"):
            for incarnation in itertools.count(1):
                kept.execute(s.Put(record(0, incarnation)), 1.0)
                kept.commit()
                reported = kept.register.view()
        kept.close()
        again = DurableRegister(disk)
        assert reported is not None and again.register.view() == reported
        ballast.unlink()
        again.execute(s.Put(record(1, 1)), 1.0)
        again.commit()
        reported = again.register.view()
        again.close()
        last = DurableRegister(disk)
        assert last.register.view() == reported
        last.close()


# -- who serves it -------------------------------------------------------------------------------


def test_a_second_store_leaves_the_log_of_the_first_alone(tmp_path, monkeypatch, capsys):
    """Not even its end is cut off: the first may be writing there."""
    monkeypatch.setattr(claim, "PATIENCE_S", 0.0)
    monkeypatch.setenv("FTHSDP_TOKEN", TOKEN)
    first = DurableRegister(tmp_path)
    path = tmp_path / "store.wal"
    path.write_bytes(path.read_bytes() + b"half a rec")
    assert main(["--folder", str(tmp_path), "--port", "0"]) == 1
    assert capsys.readouterr().err == (
        f"the store stops: {tmp_path} is in use by process {os.getpid()}: end that first, or name another"
        " folder\n"
    )
    assert path.read_bytes().endswith(b"half a rec")
    first.close()
    DurableRegister(tmp_path).close()


def test_a_file_system_without_locks_can_be_used(tmp_path, monkeypatch, capsys):
    def flock(file, how):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(fcntl, "flock", flock)
    DurableRegister(tmp_path).close()
    assert capsys.readouterr().err.endswith(
        f"{tmp_path} cannot be locked (Function not implemented): see that one process at a time uses it\n"
    )


def test_a_store_that_fails_to_start_releases_its_folder(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(claim, "PATIENCE_S", 0.0)
    monkeypatch.setenv("FTHSDP_TOKEN", TOKEN)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert main(["--folder", str(tmp_path), "--port", str(taken.getsockname()[1])]) == 1
    assert "Address already in use" in capsys.readouterr().err
    DurableRegister(tmp_path).close()
