"""A connection that carries frames, driven by a loop; it never blocks and never waits.

state   leaves to  when
------  ---------  ---------------------------------------------------------------
OPEN    CLOSED     ``close``: no further callbacks
        LOST       the peer is gone, a frame is invalid, or too much is queued
LOST    -          ``on_lost`` was called once, with the reason
CLOSED  -
"""

import contextlib
import functools
import socket
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

from ftruntime.system.files import read_number

from .fork import closed_in_children
from .frames import HEADER, MAX_BODY, MAX_PAYLOAD, Buffer, Frame, FrameError
from .loop import READ, WRITE, Loop
from .pages import send_pages

GATHERED: Final = 32  # views that one system call takes
BUFFER: Final = 64 << 10
TURN: Final = 16 << 20  # default bytes of one connection before others get their turn
QUEUED: Final = 4 << 30  # bytes: credits and windows keep queues far below this
SOCKET_BUFFER: Final = 4 << 20
# A host that vanishes sends no reset. On an idle connection, keepalive probes detect that in a minute.
# A process that is merely stopped is not affected, since its kernel answers them.
KEEPALIVE: Final = {
    socket.TCP_KEEPIDLE: 30,  # idle seconds
    socket.TCP_KEEPINTVL: 10,  # seconds between probes
    socket.TCP_KEEPCNT: 3,
}
PROBE_S: Final = 5  # between the probes of ``probe_often``
MAX_PROBES: Final = 127  # that Linux allows
_TRIES: Final = slice(2, 4)  # the bytes of ``struct tcp_info`` that are tcpi_retransmits and tcpi_probes

Decode = Callable[[Buffer], Any]
Landing = Callable[[Any, int], memoryview | None]


def tune(sock: socket.socket) -> None:
    """Configure a socket: non-blocking, TCP_NODELAY, keepalive, and buffers large enough for a chunk."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in KEEPALIVE.items():
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
    for option, limit in ((socket.SO_SNDBUF, "wmem_max"), (socket.SO_RCVBUF, "rmem_max")):
        if allowed(limit) >= SOCKET_BUFFER:
            sock.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER)
    with contextlib.suppress(OSError):  # not connected, or the system does not allow the choice
        if sock.getsockname()[0] == sock.getpeername()[0]:
            # Within a host nothing is congested, and BBR's pacing costs a timer for each segment.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")


@functools.cache
def allowed(limit: str, folder: Path = Path("/proc/sys/net/core")) -> int:
    """Return the kernel's maximum socket buffer size ``limit``, such as "wmem_max", or 0 if it is unknown.

    If the maximum is small (208 KiB by default), callers must not set a buffer size. Setting one turns off
    the kernel's auto-tuning, which can grow the buffer to megabytes (!).
    """
    return read_number(folder / limit)


class Connection:
    """Sends and receives frames over ``sock`` without blocking, on the thread of ``loop``.

    on_message:  called with (message, payload); the payload is the filled buffer from ``landing``, or None
    landing:     called with (message, size); returns a buffer of that size for the payload, or None to
                 discard both the payload and its message
    on_lost:     called with the reason, once, at the end of the loop's turn: never from within ``send``
    limit:       the longest body accepted; short until the peer is authenticated
    payloads:    the longest payload accepted; 0 until the peer is authenticated
    turn:        how many bytes it receives, or sends, before the loop serves other connections
    room:        the most bytes to queue; beyond that the peer counts as stalled and the connection as lost
    """

    def __init__(self, loop: Loop, sock: socket.socket, decode: Decode) -> None:
        tune(closed_in_children(sock))
        self.loop, self.sock, self.decode, self.limit = loop, sock, decode, MAX_BODY
        self.on_message: Callable[[Any, memoryview | None], object] = unheard
        self.on_lost: Callable[[str], object] = unheard
        self.landing: Landing = unheard
        self.open = True
        self.payloads = MAX_PAYLOAD
        self.turn, self.room = TURN, QUEUED
        self.queued = 0
        self._queue: deque[Frame] = deque()
        self._writing = self._flushing = self._paused = False
        self._buffer = memoryview(bytearray(BUFFER))
        self._start = self._end = 0
        self._message: Any = None  # whose payload is being read
        self._payload: memoryview | None = None
        self._left = 0  # bytes of it that are still to come
        loop.watch(sock, READ, self._ready)

    # -- out -----------------------------------------------------------------------------------

    def send(self, frame: Frame) -> None:
        """Queue ``frame``, and send what the socket takes now."""
        if not self.open:
            return
        is_next = not (self._queue or self._writing or self._flushing or self._paused)
        if is_next and len(frame.views) == 1 and frame.done is None and self._sent_whole(frame):
            return  # most frames, for which the queue would cost more than the system call
        self._queue.append(frame)
        self.queued += frame.size
        if self.queued > self.room:
            self.lose(f"{self.queued} bytes are queued and the peer takes none")
        elif not (self._writing or self._flushing):
            self._flush()

    def send_all(self, frames: Iterable[Frame]) -> None:
        """Queue all ``frames``, and send them with as few system calls as possible."""
        flushing, self._flushing = self._flushing, True
        for frame in frames:
            self.send(frame)
        self._flushing = flushing
        if self._queue and self.open and not (self._writing or flushing):
            self._flush()

    def withdraw(self, tag: object) -> bool:
        """Drop the unsent frames with ``tag``. Returns False if one is partly sent, and so stays queued."""
        kept = [f for f in self._queue if f.begun or f.tag != tag]
        if len(kept) != len(self._queue):
            self._queue = deque(kept)
            self.queued = sum(f.size for f in kept)
        return not any(f.tag == tag for f in kept)

    def pause(self, paused: bool) -> None:
        """Stop sending and only queue frames if ``paused``, or else resume in the loop's next turn."""
        self._paused = paused
        self._wait_to_write(bool(self._queue) and not paused)

    def lose_after(self, seconds: float) -> None:
        """Treat the connection as lost once the peer has acknowledged nothing for ``seconds``. The kernel's
        default is 15 minutes, which is too long unless another timeout already detects the loss of this
        peer."""
        milliseconds = round(min(1000 * seconds, 2**31 - 1))  # the option is a C int
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)

    def probe_often(self, seconds: float) -> None:
        """Like ``lose_after``, but probe an idle connection so often that no brief outage ends it."""
        with contextlib.suppress(OSError):  # it is closed already
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                self.sock.setsockopt(socket.IPPROTO_TCP, option, PROBE_S)
            self.lose_after(seconds)

    def outlast(self, seconds: float) -> None:
        """Keep the connection through an outage of ``seconds``. The probes still find a rebooted host."""
        probes = round(seconds / KEEPALIVE[socket.TCP_KEEPINTVL])
        with contextlib.suppress(OSError):  # it is closed already
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, min(probes, MAX_PROBES))
            self.lose_after(seconds)

    def unanswered_tries(self) -> int:
        """Return how many of TCP's retransmissions or probes in a row the peer's host has not answered. A
        process that merely does not read has none."""
        try:
            return max(self.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TRIES.stop)[_TRIES])
        except OSError:  # it is closed already, or a sandbox lacks the option
            return 0

    def _sent_whole(self, frame: Frame) -> bool:
        """Send a frame of one view. Return False if some of it is left to be queued."""
        view = frame.views[0]
        try:
            sent = self.sock.send(view[: self.turn])
        except BlockingIOError:
            return False
        except OSError as error:
            self.lose(error.strerror or str(error))
            return True
        if sent < len(view):
            frame.begun, frame.views[0] = True, view[sent:]
        return sent == len(view)

    def _flush(self) -> None:
        """Send queued frames without blocking. Frames that completion callbacks send meanwhile are queued."""
        self._flushing = True
        self._wait_to_write(not self._paused and not self._flushed())
        self._flushing = False

    def _flushed(self) -> bool:
        """Send until the socket is full or this iteration's budget is spent. Return True if nothing is
        left."""
        left = self.turn
        while self._queue and left > 0:
            try:
                sent = self._send_some(left)
            except BlockingIOError:
                return False
            except OSError as error:
                self.lose(error.strerror or str(error))
                return True
            left -= sent
            self._sent(sent)
        return not self._queue

    def _send_some(self, most: int) -> int:
        """Send at most ``most`` bytes in one system call, and return how many were sent. A zero-copy
        (``lent``) payload is sent by itself. Ordinary buffers before it are sent together, up to ``GATHERED``
        at a time."""
        views: list[memoryview] = []
        for frame in self._queue:
            for view in frame.views:
                if frame.lent and view is frame.views[-1]:
                    if views:
                        return self.sock.sendmsg(views, (), socket.MSG_MORE)
                    return send_pages(self.sock, view[:most])
                views.append(view[:most])
                most -= len(view)
                if most <= 0 or len(views) == GATHERED:
                    return self.sock.sendmsg(views)
        return self.sock.sendmsg(views)

    def _sent(self, count: int) -> None:
        while count > 0:
            frame = self._queue[0]
            frame.begun = True
            while frame.views and count >= len(frame.views[0]):
                count -= len(frame.views.pop(0))
            if frame.views:
                frame.views[0] = frame.views[0][count:]
                return
            self._queue.popleft()
            self.queued -= frame.size
            if frame.done is not None:
                frame.done()

    def _wait_to_write(self, wait: bool) -> None:
        if wait != self._writing and self.open:
            self._writing = wait
            self.loop.watch(self.sock, READ | WRITE if wait else READ, self._ready)

    # -- in ------------------------------------------------------------------------------------

    def _ready(self, mask: int) -> None:
        if mask & READ:
            self._read()
        if mask & WRITE and self.open:
            self._flush()

    def exchange(self) -> None:
        """Send and receive what the socket allows now, for a caller that keeps the loop from running."""
        try:
            self._parse()  # if ``on_message`` is the caller, the buffer may be full of later frames
        except FrameError as error:
            self.lose(str(error))
        self._flushed()
        self._read()

    def _read(self) -> None:
        budget = self.turn
        while self.open and budget > 0:
            room = self._payload_room()[:budget] if self._left else self._buffer[self._end :][:budget]
            try:
                got = self.sock.recv_into(room)
            except BlockingIOError:
                return
            except OSError as error:
                return self.lose(error.strerror or str(error))
            if got == 0:
                return self.lose("closed by the peer")
            budget -= got
            try:
                if self._left:
                    self._got_payload(got)
                else:
                    self._end += got
                    self._parse()
            except FrameError as error:
                return self.lose(str(error))
            if got < len(room) and not self._left:
                return  # drained; the selector reports any further data

    def _payload_room(self) -> memoryview:
        """Return the memory into which the next bytes of a payload are received."""
        if self._payload is not None:
            return self._payload[len(self._payload) - self._left :]
        return self._buffer[: self._left]  # thrown away

    def _got_payload(self, count: int) -> None:
        self._left -= count
        if not self._left:
            self._deliver_payload()

    def _parse(self) -> None:
        """Decode and deliver the frames in the receive buffer, as long as a whole message body is there."""
        while self.open and not self._left and self._end - self._start >= HEADER.size:
            body, payload = HEADER.unpack_from(self._buffer, self._start)
            if body > self.limit:
                raise FrameError(f"a body of {body} bytes is longer than {self.limit}")
            if payload > self.payloads:
                raise FrameError(f"a payload of {payload} bytes is longer than {self.payloads}")
            first = self._start + HEADER.size
            if self._end < first + body:
                return self._make_room(HEADER.size + body)
            message = self.decode(self._buffer[first : first + body])
            self._start = first + body
            if payload:
                self._begin_payload(message, payload)
            else:
                self.on_message(message, None)
        if self._start == self._end:
            self._start = self._end = 0
        else:
            self._make_room(HEADER.size)

    def _make_room(self, needed: int) -> None:
        """Move the unparsed bytes to the front of the buffer, which grows to at least ``needed`` bytes."""
        rest = bytes(self._buffer[self._start : self._end])
        if needed > len(self._buffer):
            self._buffer = memoryview(bytearray(max(needed, 2 * len(self._buffer))))
        self._buffer[: len(rest)] = rest
        self._start, self._end = 0, len(rest)

    def _begin_payload(self, message: Any, size: int) -> None:
        target = self.landing(message, size)
        here = min(size, self._end - self._start)
        if target is not None:
            assert len(target) == size, "a payload lands in memory of its own size"
            target[:here] = self._buffer[self._start : self._start + here]
        self._start += here
        self._message, self._payload, self._left = message, target, size - here
        if not self._left:
            self._deliver_payload()

    def _deliver_payload(self) -> None:
        message, payload = self._message, self._payload
        self._message = self._payload = None
        if payload is not None:
            self.on_message(message, payload)

    # -- the end -------------------------------------------------------------------------------

    def lose(self, reason: str) -> None:
        """Close, and call ``on_lost`` at the end of the loop's turn."""
        if self.open:
            self.close()
            self.loop.soon(lambda: self.on_lost(reason))

    def close(self) -> None:
        """Close at once, dropping queued frames, without a callback."""
        self.open = False
        self.loop.forget(self.sock)
        self.sock.close()
        self._queue.clear()
        self.queued = 0


def unheard(*_: object) -> None:
    """Do nothing. This is the default of a connection's callbacks."""
