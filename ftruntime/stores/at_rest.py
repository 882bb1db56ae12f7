"""Reads and changes an embedded store through its folder, when its server is gone or cannot be reached.

The server keeps the status reports in memory. It also copies them to the file ``pulse`` every few seconds, so
the file shows what the job last reported, and its age shows whether the server is still alive.
"""

import contextlib
import socket
import time
from collections.abc import Callable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from ftruntime.log.clock_names import record_clock
from ftruntime.observe import Report
from ftruntime.protocol.head import Head
from ftruntime.protocol.store import Cas, View
from ftruntime.system.files import write_atomic

from .claim import is_claimed
from .durable import LOG, DurableRegister, register_in

FORMAT: Final = 1
PULSE: Final = "pulse"
PULSE_S: Final = 2.0
SILENT_S: Final = 4 * PULSE_S  # a server that has written nothing for this long counts as gone
SKEW_S: Final = 60.0  # the most by which the clocks of this host and of the file server are taken to differ


class Pulse(msgspec.Struct, frozen=True):
    """The store server's heartbeat file: its host name, and the latest status report of each sender."""

    host: str = ""
    reports: tuple[Report, ...] = ()
    format: int = FORMAT


class Remains(NamedTuple):
    """Holds what can be read from a store's folder without its server.

    written:  the Unix time at which the server last wrote to the folder
    served:   whether the server seems to be alive
    """

    view: View
    reports: tuple[Report, ...]
    written: float
    served: bool


def write_pulse(folder: Path, reports: Iterable[Report]) -> None:
    """Write this host's name and the status ``reports`` to the file ``pulse``, to show that the server is
    alive. A failure is ignored, because the job does not need the file."""
    with contextlib.suppress(OSError):
        write_atomic(folder / PULSE, msgspec.msgpack.encode(Pulse(socket.gethostname(), tuple(reports))))


def remains(folder: Path) -> Remains:
    """Read the store in ``folder`` without changing it. Raises OSError and DamagedLog."""
    log = (folder / LOG).stat()
    view = _view(folder, log.st_size, log.st_mtime_ns)
    return Remains(view, _pulse(folder).reports, _written(folder), is_served(folder))


def is_served(folder: Path) -> bool:
    """Whether the server seems to be alive, judging by its lock on ``folder``. Some cluster file systems hide
    the lock from other hosts, so a recent write by a remote server counts too. Raises OSError."""
    remote = _pulse(folder).host != socket.gethostname()
    return is_claimed(folder) or (remote and time.time() - _written(folder) < SILENT_S)


def change_head(folder: Path, change: Callable[[Head | None], Head]) -> Head:
    """Replace the head of a store whose server is gone with ``change(head)``, and return the new head.

    Raises OSError if the server is alive, DamagedLog, and whatever ``change`` raises.
    """
    written = _written(folder)
    if _pulse(folder).host != socket.gethostname() and time.time() - written < SKEW_S:
        time.sleep(SILENT_S)
        if _written(folder) != written:
            raise OSError(f"{folder} is being served by another host: give the order there")
    with contextlib.closing(DurableRegister(folder)) as store:
        head = store.register.head
        changed = change(head)
        assert head is not None, "``change`` refuses an empty store"
        record_clock(folder / LOG, "store")
        store.execute(Cas(*head.order, changed), time.monotonic())
        store.commit()
    return changed


def _pulse(folder: Path) -> Pulse:
    """Read the server's heartbeat file. Return an empty ``Pulse`` if it is unreadable or too new a format."""
    try:
        pulse = msgspec.msgpack.decode((folder / PULSE).read_bytes(), type=Pulse)
    except OSError, msgspec.MsgspecError:
        return Pulse()
    return pulse if pulse.format <= FORMAT else Pulse()


def _written(folder: Path) -> float:
    return max(file.stat().st_mtime for file in (folder / LOG, folder / PULSE) if file.exists())


@lru_cache(maxsize=1)
def _view(folder: Path, size: int, modified_ns: int) -> View:
    """Return the content that the store's log describes. ``size`` and ``modified_ns`` of the log only key the
    cache, so that ``--watch`` replays it only after a change."""
    return register_in(folder).view()
