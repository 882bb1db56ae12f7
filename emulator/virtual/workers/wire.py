"""Packets between workers over torch.distributed's gloo: one send and one receive for each peer and window.

A wait ends only at the process group's timeout, and a lost peer makes the pending receive fail. Both errors
are reported in one line that names the worker.
"""

import datetime
import errno
import os
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from ftruntime.ftar.waiting import first_line
from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.stores.tcp.serving import serve_at
from ftruntime.wire import Endpoint, UnknownHost, checked_token, local_address, resolve
from ftruntime.wire.gate import Sponsor
from ftruntime.wire.handshake import is_refusal

from ..results.open_files import too_few
from .errors import WorkersError

LOOPBACK = "127.0.0.1"
LOOKS_EVERY_S = 0.02  # polling interval of the rendezvous
REAPED_S = 1.0  # until a process that lost its connection is seen to have ended
FIRST = 1 << 14  # bytes of the first message of a packet; what does not fit comes in a second
HEADER = struct.Struct("<I")


class Meeting(NamedTuple):
    """The address at which workers meet. ``seconds`` limits every wait for another worker.

    spawned:  worker 0 has started the others, so it knows them without a token
    """

    address: str
    port: int
    rank: int
    workers: int
    seconds: float = 300.0
    spawned: bool = False


class Wire:
    """Connects this worker with all others in one gloo group.

    lost: returns a description of a spawned worker that has ended, or "". Its argument says whether all
          workers have met: before that, no exit can be due to the loss of a peer
    on_arrival: called with (arrived, total) during the rendezvous
    """

    def __init__(
        self,
        meeting: Meeting,
        lost: Callable[[bool], str] = lambda met: "",
        on_arrival: Callable[[int, int], object] = lambda here, workers: None,
    ) -> None:
        """Connect to the other workers. Raises WorkersError if one is too late, or the port is taken."""
        os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # errors are reported here, in one line
        self.rank, self.workers = meeting.rank, meeting.workers
        self.others = [rank for rank in range(meeting.workers) if rank != meeting.rank]
        self._lost_children = lost
        self._out = {rank: torch.zeros(FIRST, dtype=torch.uint8) for rank in self.others}
        self._in = {rank: torch.zeros(FIRST, dtype=torch.uint8) for rank in self.others}
        with ExitStack() as opened:
            self._store = _store(meeting, opened)
            _gather(self._store, meeting, lost, on_arrival)
            self._form_group(meeting)
            self._opened = opened.pop_all()

    def _form_group(self, meeting: Meeting) -> None:
        if meeting.address == LOOPBACK:  # else gloo would look up this machine's name
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        try:
            dist.init_process_group(
                "gloo",
                store=dist.PrefixStore("workers", self._store),
                rank=meeting.rank,
                world_size=meeting.workers,
                timeout=datetime.timedelta(seconds=meeting.seconds),
            )
        except RuntimeError as error:
            raise WorkersError(
                f"workers cannot be connected: {too_few(error) or first_line(error)}"
            ) from None

    def agree(self, what: str, value: str) -> None:
        """Compare ``value`` with every other worker's. Raises WorkersError naming one that differs."""
        for rank, theirs in self.exchange(dict.fromkeys(self.others, value.encode())).items():
            if theirs.decode() != value:
                raise WorkersError(
                    f"worker {rank} has {what} {theirs.decode()}, worker {self.rank} has {value}: "
                    "install the same version of fthsdp everywhere and give every worker the same settings"
                )

    def exchange(self, packets: dict[int, bytes]) -> dict[int, bytes]:
        """Send each other worker its packet, and return the packets received from them, by worker. Raises
        WorkersError if a worker is lost."""
        sends = {rank: self._send(rank, packet) for rank, packet in packets.items()}
        found = {rank: self.hear(rank) for rank in self.others}
        for rank, works in sends.items():
            self._finish(rank, works)
        return found

    def tell(self, rank: int, packet: bytes) -> None:
        """Send ``packet`` to worker ``rank``. Raises WorkersError if that worker is lost."""
        self._finish(rank, self._send(rank, packet))

    def hear(self, rank: int) -> bytes:
        """Receive the next packet from worker ``rank``. Raises WorkersError if that worker is lost."""
        with self._reaching(rank):
            dist.recv(self._in[rank], rank)
            raw = self._in[rank].numpy().tobytes()
            end = HEADER.size + HEADER.unpack_from(raw)[0]
            if end > FIRST:
                dist.recv(rest := torch.empty(end - FIRST, dtype=torch.uint8), rank)
                raw += rest.numpy().tobytes()
        return raw[HEADER.size : end]

    def _send(self, rank: int, packet: bytes) -> list[Any]:
        """Start sending ``packet`` to worker ``rank``, and return the handles to wait for."""
        raw, parts = HEADER.pack(len(packet)) + packet, [self._out[rank]]
        parts[0].numpy()[: len(raw)] = np.frombuffer(raw[:FIRST], np.uint8)
        if len(raw) > FIRST:
            parts.append(torch.frombuffer(bytearray(raw[FIRST:]), dtype=torch.uint8))
        with self._reaching(rank):
            return [dist.isend(part, rank) for part in parts]

    def _finish(self, rank: int, works: list[Any]) -> None:
        with self._reaching(rank):
            for work in works:
                work.wait()

    @contextmanager
    def _reaching(self, rank: int) -> Iterator[None]:
        """Turn an error of gloo into a WorkersError that says what has become of worker ``rank``."""
        try:
            yield
        except RuntimeError as error:
            said = first_line(error)
            if "imed out" in said:
                why = "is its machine overloaded or stopped?"
                raise WorkersError(f"worker {rank} said nothing in time: {why}") from None
            until = time.monotonic() + REAPED_S
            while not (ended := self._lost_children(True)) and time.monotonic() < until:
                time.sleep(0.01)
            raise WorkersError(ended or f"worker {rank} is gone: {said.rsplit('] ', 1)[-1]}") from None

    def close(self) -> None:
        """Leave the group."""
        if dist.is_initialized():
            dist.destroy_process_group()
        self._opened.close()


def _store(meeting: Meeting, opened: ExitStack) -> dist.Store:
    """Serve the workers' TCPStore at worker 0, or connect to it. Under torchrun, its agent may serve it."""
    where, host = f"{meeting.address}:{meeting.port}", meeting.address
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        given = "" if meeting.spawned else os.environ.get("FTHSDP_TOKEN", "")
        host, token = _host(meeting), checked_token(given) if given else b""
        if meeting.rank == 0:
            return _served(meeting, host, token, opened)
        if token:
            sponsor = Sponsor(Endpoint(host, meeting.port), token, descendants=False, redial=True)
            opened.callback(sponsor.close)
            _await_sponsor(sponsor, meeting)
    try:
        return dist.TCPStore(
            host,
            meeting.port,
            is_master=False,
            timeout=datetime.timedelta(seconds=meeting.seconds),
            wait_for_workers=False,
        )
    except RuntimeError as error:
        if line := too_few(error):
            raise WorkersError(line) from None
        raise WorkersError(
            f"worker {meeting.rank} does not reach worker 0 at {where} within {meeting.seconds:g} s"
        ) from None


def _await_sponsor(sponsor: Sponsor, meeting: Meeting) -> None:
    until = time.monotonic() + meeting.seconds
    while reason := sponsor.failure:
        if is_refusal(reason) or time.monotonic() > until:
            where = f"{meeting.address}:{meeting.port}"
            raise WorkersError(f"worker {meeting.rank} does not reach worker 0 at {where}: {reason}")
        time.sleep(LOOKS_EVERY_S)


def _host(meeting: Meeting) -> str:
    """Return the address for the workers' store, by resolving ``meeting.address``. Raises ConfigError.

    A machine's own name may resolve to loopback, as on Debian, where other machines cannot connect. In that
    case, use the address of the interface in GLOO_SOCKET_IFNAME if that is set, as gloo does.
    """
    try:
        host = resolve(meeting.address, meeting.port).host
    except UnknownHost:
        return meeting.address
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    hidden = host.startswith("127.") and meeting.address not in (host, "localhost")
    return local_address(interface) if hidden and interface else host


def _served(meeting: Meeting, host: str, token: bytes, opened: ExitStack) -> dist.Store:
    """Serve the store through which the workers meet.

    The store admits only workers that this process started, or that have the ``token``. The exception is a
    run whose workers were started externally and which has no token: its store authenticates nobody.
    """
    where = f"{meeting.address}:{meeting.port}"
    try:
        if meeting.spawned or token:
            guarded = GuardedStore(Endpoint(host, meeting.port), token, descendants=meeting.spawned)
            store: dist.Store = opened.enter_context(closing(guarded)).serve(meeting.seconds)
        else:
            store = serve_at(host, meeting.port, meeting.seconds)
        return store
    except OSError as error:
        if line := too_few(error):
            raise WorkersError(line) from None
        taken = error.errno == errno.EADDRINUSE
        why = "in use" if taken else f"not to be had ({error})"
        raise WorkersError(f"port {where} is {why}: choose another --port") from None


def _gather(
    store: dist.Store,
    meeting: Meeting,
    lost: Callable[[bool], str],
    on_arrival: Callable[[int, int], object],
) -> None:
    """Wait for all workers. Raises WorkersError naming the missing ones."""
    store.set(f"here/{meeting.rank}", "")
    missing, until = list(range(meeting.workers)), time.monotonic() + meeting.seconds
    while missing := [rank for rank in missing if not store.check([f"here/{rank}"])]:
        on_arrival(meeting.workers - len(missing), meeting.workers)
        if ended := lost(False):
            raise WorkersError(ended)
        if time.monotonic() >= until:
            names = ", ".join(map(str, missing))
            raise WorkersError(
                f"of {meeting.workers} workers {names} did not come within {meeting.seconds:g} s: is each "
                f"started, with the same --workers, and does it reach {meeting.address}:{meeting.port}?"
                + ("" if meeting.spawned else " Between machines, set GLOO_SOCKET_IFNAME")
            )
        time.sleep(LOOKS_EVERY_S)
