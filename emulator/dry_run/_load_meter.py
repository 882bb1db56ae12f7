"""Counts the messages, connections and files of the ranks in one process of a dry run.

Messages are counted at the sockets, so whatever a rank sends shows, whichever code has sent it. A rank's
counts are cut at each of its optimizer steps. What timers send, such as heartbeats, is counted apart, because
a slow machine has more of it in a step. ``_load.py`` adds the counts up.
"""

import contextlib
import os
import re
import sys
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from ftruntime.driver import Driver, Settings
from ftruntime.driver.peers.links import RangeOffer
from ftruntime.driver.peers.relay import Answer, Inquiry
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address
from ftruntime.stores.messages import Announce, Publish, RankEndpoints, StoreReply, StoreRequest, Subscribe
from ftruntime.wire import Connection, Frame, Handlers, PeerIdentity, ends
from ftruntime.wire.connection import Decode
from ftruntime.wire.frames import HEADER, Buffer
from ftruntime.wire.handshake import Failed, Handshake, Met

from ._load import FOLDER, LAST, Window
from .report import FILE as REPORTS
from .report import append_line
from .settings import DryRunSettings

HEARTBEATS: Final = frozenset({Inquiry, Answer, m.Probe, m.Waiting})
POLLS: Final = frozenset({s.Read, s.View, s.Renew, s.Renewed, Publish})
# The number of these follows the size of a rank's shard, and not that of the job.
STATE: Final = frozenset({m.RangeRequest, m.RangeData, m.NotHere, RangeOffer})
GRADIENTS: Final = frozenset({m.Chunk, m.Ack, m.Tap, m.TapAck, m.Checksums})
FILE_EVENTS: Final = frozenset({"open", "os.listdir", "os.scandir"})
CHECKPOINT: Final = re.compile(r"checkpoints/[^/]+/(step-\d+-[0-9a-f]+|initial)")
# Those of the dry run itself, and the notes of a hang.
OWN_FILES: Final = (f"{FOLDER}/", "lives/", REPORTS, "faults", "errors")
CHECKPOINTS: Final = ("checkpoints", "light-checkpoints")
RUNTIME_FILES: Final = ("journals", "store", "hosts", *CHECKPOINTS)  # the script may write beside them
MAX_FILES: Final = 1 << 20  # noted in one step, which is far beyond any bound
Count = Callable[[Any, int], None]  # takes a message and its size in bytes


class RankCounts:
    """Counts what one rank has sent and received since its last optimizer step."""

    def __init__(self, address: Address, left_out: frozenset[object]) -> None:
        self.address = address
        self.counts = defaultdict[str, int](int)
        self.sockets = 0
        self.is_starting = True
        self._left_out = left_out
        self._has_announced = False

    def peer_message(self, message: Any, size: int) -> None:
        counts, kind = self.counts, type(message)
        if kind in HEARTBEATS:
            counts["heartbeats"] += 1
            counts["heartbeat_bytes"] += size
        elif kind not in self._left_out:
            # Timing decides how many endpoints share a frame, so each counts as a message.
            counts["messages"] += len(message.seats) if kind is RankEndpoints else 1
            counts["message_bytes"] += size

    def store_message(self, connection: MeteredConnection, is_sent: bool, message: Any, size: int) -> None:
        if isinstance(message, StoreRequest | StoreReply):
            message = message.request if isinstance(message, StoreRequest) else message.answer
        counts, is_leader = self.counts, self.address[1] == 0
        if isinstance(message, Subscribe):
            # A starting rank publishes its endpoint again and again, until its parent has connected.
            is_lookup = self.is_starting and message == Subscribe(False, self.address)
            connection.is_repeat = is_lookup and self._has_announced
            self._has_announced |= is_lookup
            counts["store_connections"] += not connection.is_repeat
        elif is_sent and not isinstance(message, Announce):
            connection.is_repeat = False
        if connection.is_repeat or (is_leader and type(message) in POLLS):
            counts["polls"] += is_sent
            return
        counts["store_requests"] += is_sent
        counts["follower_requests"] += is_sent and not is_leader
        counts["store_bytes"] += size


class MeteredConnection(Connection):
    """A connection that tells its ``owner`` of each message that it sends after the handshake."""

    owner: RankCounts | None = None
    count_sent: Count  # it comes with the owner
    is_repeat = False

    def send(self, frame: Frame) -> None:
        if self.owner is not None:
            self.count_sent(frame.message, len(frame.views[0]) - HEADER.size)
        super().send(frame)

    def close(self) -> None:
        if self.owner is not None:
            self.owner.sockets -= 1
            self.owner = None
        super().close()


def _decode_and_count(decode: Decode, count: Count, body: Buffer) -> Any:
    count(message := decode(body), len(body))
    return message


class LoadMeter:
    """Measures the ranks at ``positions``, which are all that this process runs of the life in ``settings``.
    Create it before they connect.

    A process with the script also has the script's own descriptors and files. So there only the driver's
    connections count, and the files in the runtime's folders.
    """

    def __init__(self, dry_run: DryRunSettings, settings: Settings, positions: Sequence[int]) -> None:
        self._dry_run = dry_run
        self._settings = settings
        self._has_script = positions[0] in dry_run.real_ranks
        left_out = STATE | GRADIENTS if self._has_script else STATE
        self._ranks = {position: RankCounts((settings.replica, position), left_out) for position in positions}
        self._windows: dict[int, Window] = {}  # by round, until all ranks have applied it
        self._began_s = self._now()
        self._opened = deque[tuple[str, str]](maxlen=MAX_FILES)  # paths and their uses, from any thread
        self._to_store: set[MeteredConnection] = set()
        self._folder = f"{dry_run.folder}/"
        self._file = dry_run.folder / FOLDER / f"{settings.replica}-{positions[0]}-{settings.life}.jsonl"
        self._file.parent.mkdir(exist_ok=True)
        self._earlier_descriptors = _descriptors()
        vars(ends).update(Connection=MeteredConnection, Handshake=self._handshake)
        sys.addaudithook(self._audit)

    def follow(self, driver: Driver) -> None:
        """Cut the counts of ``driver`` at each of its optimizer steps."""
        vars(driver)["handle"] = partial(self._handle, driver.handle, self._ranks[driver.address[1]])

    def close(self) -> None:
        """Write what was counted after the last step, which includes the last save."""
        for rank in self._ranks.values():
            self._cut(rank, LAST)

    def _now(self) -> float:
        return time.monotonic() + self._dry_run.clock_offset_s

    def _handshake(
        self, connection: Connection, token: bytes, who: PeerIdentity, decode: Decode, met: Met, fail: Failed
    ) -> Handshake:
        return Handshake(connection, token, who, decode, partial(self._met, who, met), fail)

    def _met(self, me: PeerIdentity, met: Met, connection: Connection, peer: PeerIdentity) -> object:
        rank = self._ranks.get(me.position) if me.kind in ("rank", "tree") else None
        if rank is None or not isinstance(connection, MeteredConnection):
            return met(connection, peer)
        connection.owner = rank
        rank.sockets += 1
        if peer.kind == "store":
            connection.count_sent = partial(rank.store_message, connection, True)
            received: Count = partial(rank.store_message, connection, False)
            self._to_store.add(connection)
        else:
            connection.count_sent = received = rank.peer_message
            rank.counts["new_connections"] += peer.kind in ("rank", "tree")
        if not isinstance(handlers := met(connection, peer), Handlers):  # nobody hears its messages
            return None
        decode = handlers.decode or connection.decode
        return handlers._replace(decode=partial(_decode_and_count, decode, received))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in FILE_EVENTS or isinstance(arguments[0], int):
            return
        path = str(arguments[0])
        writes = event == "open" and bool(arguments[2] & (os.O_WRONLY | os.O_RDWR))
        if path.startswith(self._folder):
            name = path[len(self._folder) :]
            counts = name.startswith(RUNTIME_FILES) if self._has_script else not name.startswith(OWN_FILES)
        else:
            counts = writes and not self._has_script and "__pycache__" not in path
        if counts:
            self._opened.append((path, "write" if writes else "read" if event == "open" else "list"))

    def _handle(self, handle: Callable[[e.Event], None], rank: RankCounts, event: e.Event) -> None:
        if type(event) is e.Applied and event.round >= 0:
            self._cut(rank, event.round)
        handle(event)

    def _cut(self, rank: RankCounts, round: int) -> None:
        if round not in self._windows:
            self._windows[round] = Window(self._settings.replica, self._settings.life, round)
        window = self._windows[round]
        counts, rank.counts = rank.counts, defaultdict(int)
        counts["descriptors"] = rank.sockets
        rank.is_starting = False
        window.ranks += 1
        for name, count in counts.items():
            window.totals[name] = window.totals.get(name, 0) + count
            window.highest[name] = max(window.highest.get(name, 0), count)
        if window.ranks == len(self._ranks):
            self._write(self._windows.pop(round))

    def _write(self, window: Window) -> None:
        window.began_s, window.ended_s = self._began_s, self._now()
        self._began_s = window.ended_s
        window.highest["description_bytes"] = len(self._settings.description)
        if self._has_script:  # its cards and proofs grow with the host and the model
            window.totals.pop("message_bytes", None)
        else:  # listeners, journals, and whatever has leaked
            others = _descriptors() - self._earlier_descriptors - sum(r.sockets for r in self._ranks.values())
            window.totals["descriptors"] += others
            window.highest["descriptors"] += others // window.ranks
        self._to_store = {connection for connection in list(self._to_store) if connection.open}
        window.totals["kept_connections"] = len(self._to_store)
        self._add_files(window)
        with contextlib.suppress(OSError):  # the verdict then lacks this step
            append_line(self._file, window)

    def _add_files(self, window: Window) -> None:
        saved, files = Counter[str](), Counter[str]()
        for _ in range(len(self._opened)):
            path, use = self._opened.popleft()
            checkpoint = CHECKPOINT.search(path)
            if checkpoint and use == "write":
                saved[checkpoint[1]] += 1
            elif 0 in self._ranks:
                files["leader_files"] += use == "write"
            elif not (self._has_script and path.startswith(CHECKPOINTS, len(self._folder))):  # bookmarks
                is_stored = use == "read" and path.startswith(CHECKPOINTS, len(self._folder))
                files["checkpoint_reads" if is_stored else "follower_files"] += 1
        window.saved = dict(saved)
        window.totals.update(files)


def _descriptors() -> int:
    folder = "/proc/self/fd"
    return os.stat(folder).st_size or len(os.listdir(folder))  # Linux gives the count from 6.2 on
