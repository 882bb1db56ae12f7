"""Keeps a job's head, records and leases on disk. Each change is logged before any client sees it."""

from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from ftruntime.observe._uncheckable import Loss, note_loss
from ftruntime.protocol import store
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.register import Register

from .claim import Claim
from .messages import RankEndpoint
from .snapshot import Seats, Snapshot, sit, snapshot
from .wal import DamagedLog, WriteAheadLog, each_record

LOG = "store.wal"
KEPT = "store.history"  # marker file, so that a restart without --history still keeps the history
COMPACT = 64 << 20  # log size at which it is replaced by a snapshot
CHANGING = (store.Cas, store.Put, store.Renew, store.Expire)


class LoggedRequest(msgspec.Struct, frozen=True, array_like=True, tag="Carried"):
    """A write-ahead log entry: a request that changed the store, and the store's time then, in seconds."""

    time: float
    request: store.Cas | store.Put | store.Renew | store.Expire


class LoggedEndpoint(msgspec.Struct, frozen=True, array_like=True, tag="Sat"):
    seat: RankEndpoint


class LoggedBatch(msgspec.Struct, frozen=True, array_like=True, tag="Together"):
    """The changes of one ``DurableRegister.commit``, in one log record: a power loss keeps all or none."""

    changes: tuple[LoggedRequest | LoggedEndpoint, ...]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Snapshot | LoggedRequest | LoggedEndpoint | LoggedBatch).decode


class DurableRegister:
    """Keeps a job's head, records, leases and endpoints in ``folder``, which is locked until ``close``.

    Changes are buffered until ``commit`` makes them durable: send no reply before that.
    history: never compact the log, so that ``history_of`` can read all changes. The folder keeps this setting
    Raises DamagedLog and OSError.
    """

    def __init__(self, folder: Path | None, history: bool = False) -> None:
        self.register = Register()
        self.seats: Seats = {}
        self._pending: list[LoggedRequest | LoggedEndpoint] = []
        self._folder = folder  # without one, all stays in memory
        if folder is None:
            return
        folder.mkdir(parents=True, exist_ok=True)
        self._claim = Claim(folder)  # before the log is read and its tail truncated (!)
        self._log = WriteAheadLog(folder / LOG)
        try:
            if history:
                (folder / KEPT).touch()
            self._history = (folder / KEPT).exists()
            for record in _decoded(self._log.replay(), self._log.path):
                self._redo(record)
        except DamagedLog, OSError:
            self.close()
            raise

    def _redo(self, record: Snapshot | LoggedRequest | LoggedEndpoint) -> None:
        if isinstance(record, Snapshot):
            self.register, self.seats = record.restored()
            self._note_shortened()
        elif isinstance(record, LoggedRequest):
            self.register.execute(record.request, record.time)
            self.register.changes.clear()  # or every head of the log would stay in memory
        else:
            self.seats[record.seat.replica, record.seat.position] = record.seat

    def execute(self, request: store.Request, now: float) -> store.Answer:
        """Execute ``request`` in memory; it is durable after ``commit``."""
        register, before = self.register, len(self.register.changes)
        answer = register.execute(request, now)
        if isinstance(request, CHANGING) and len(register.changes) > before:
            self._pending.append(LoggedRequest(now, request))
        return answer

    def expire_due(self, now: float) -> None:
        due = [member for member, lease in self.register.leases.items() if lease.expires <= now]
        for member in sorted(due):
            self.execute(store.Expire(member), now)

    def sit(self, seat: RankEndpoint) -> bool:
        """Record a rank's endpoint. Returns False if it is unchanged, or a later life has announced one."""
        if not sit(self.seats, seat):
            return False
        self._pending.append(LoggedEndpoint(seat))
        return True

    def take_changes(self) -> list[store.Change]:
        """Return the changes since the last call. Deliver them to watchers only after ``commit``."""
        changes, self.register.changes = self.register.changes, []
        return changes

    def commit(self) -> None:
        """Write the buffered changes to disk, and compact the log if it is too long."""
        if self._pending and self._folder is not None:
            one = len(self._pending) == 1
            self._log.append(_encode(self._pending[0] if one else LoggedBatch(tuple(self._pending))))
            if self._log.size > COMPACT and not self._history:
                self._log.begin_anew(_encode(snapshot(self.register, self.seats)))
                self._note_shortened()
        self._pending.clear()

    def _note_shortened(self) -> None:
        """Tell the ranks that nobody can read their journals, if this is the store of a run's folder."""
        folder = self._log.path.parent
        if folder.name == "store":
            note_loss(folder.parent / "journals", Loss.STORE_LOG)

    def close(self) -> None:
        if self._folder is not None:
            self._log.close()
            self._claim.close()


def history_of(folder: Path) -> Iterator[LoggedRequest]:
    """Yield all changes that a store has made durable, in order. Raises DamagedLog, OSError, and ConfigError
    if its log has been compacted."""
    path = folder / LOG
    for record in _decoded(each_record(path), path):
        if isinstance(record, Snapshot):
            raise ConfigError(
                f"{path} was shortened since the job began: only a job that has had --history from its "
                "first launch keeps all of it"
            )
        if isinstance(record, LoggedRequest):
            yield record


def is_shortened(folder: Path) -> bool:
    """Whether ``folder`` has a log that has been compacted. Raises DamagedLog and OSError."""
    path = folder / LOG
    return path.exists() and isinstance(next(_decoded(each_record(path), path), None), Snapshot)


def register_in(folder: Path) -> Register:
    """Replay the write-ahead log in ``folder``, without locking or changing it, and return the resulting
    head, records and leases. Raises DamagedLog and OSError."""
    last = deque(replayed(folder), maxlen=1)
    return last[0][1] if last else Register()


def replayed(folder: Path) -> Iterator[tuple[float | None, Register]]:
    """Yield the store's time and its content after each change in the log in ``folder``. The time is None
    for the snapshot with which a compacted log begins. Raises DamagedLog and OSError."""
    path = folder / LOG
    register = Register()
    for record in _decoded(each_record(path), path):
        if isinstance(record, Snapshot):
            register = record.restored()[0]
            yield None, register
        elif isinstance(record, LoggedRequest):
            register.execute(record.request, record.time)
            register.changes.clear()
            yield record.time, register


def _decoded(bodies: Iterable[bytes], path: Path) -> Iterator[Snapshot | LoggedRequest | LoggedEndpoint]:
    """Decode write-ahead log records and yield each change, unpacking batches. Raises DamagedLog."""
    for body in bodies:
        try:
            record = _decode(body)
        except msgspec.MsgspecError as error:
            raise DamagedLog(f"{path} is of another version: {error}; name another folder") from None
        yield from record.changes if isinstance(record, LoggedBatch) else (record,)
