"""The driver of a rehearsed rank, which injects the faults that hit this rank."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import psutil

from conformance.journals.run_log import FAULTS
from faultinject import AnyFault, kind_of
from faultinject.vocabulary import Pause, StoreRestart
from ftruntime.observe import say
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol.ids import Address
from ftruntime.protocol.store import CasDone
from ftruntime.wire import Frame

from .faults import is_shared, point_of, struck_file, victims
from .network import STORE, DelayLines, Network
from .pointed_driver import PointedDriver
from .report import append_line
from .settings import Rehearsal

POLL_S = 0.05


class StrikingDriver(PointedDriver):
    """A driver that injects a rehearsal's faults at their named points."""

    def arm(self, rehearsal: Rehearsal, fail_device: Callable[[str], object] | None = None) -> None:
        """Select the faults that begin at this rank. Call it before ``start``.

        ``fail_device`` is called with the kind of the fault when this rank's GPU is to fail.
        """
        self.rehearsal = rehearsal
        self._fail_device = fail_device
        replica, position = self.address
        self._faults = {
            struck_file(rehearsal.folder, index, None if is_shared(fault) else replica): fault
            for index, fault in enumerate(rehearsal.faults)
            if victims(fault, rehearsal.shape).get(replica) == position
        }
        if rehearsal.folded:
            self.rank.member.hear_only(rehearsal.seating(self.config.fan_out).family(position))
        self._network = Network(rehearsal)
        self._delayed = DelayLines(self.loop)
        links: Any = self.links
        links.transfer = partial(self._transfer, links.transfer)
        self._handlers[f.StoreCall] = self._ask_store

    def gradient_ready(self, corpus_digest: int) -> None:
        """Called when the program has computed the first bucket of a work. Only a leader of folded ranks acts
        on it."""

    def stop(self, seconds: float = 5.0) -> None:
        """Deliver the delayed messages, as the kernel would after the process has ended, and then stop."""
        while not self._delayed.empty:
            time.sleep(POLL_S)
        super().stop(seconds)

    # -- onset ---------------------------------------------------------------------------------

    def reached(self, name: str) -> None:
        """Inject the faults that are due at this point. A fault with a time is due at the first point after
        that time."""
        for file, fault in list(self._faults.items()):
            late = fault.at is not None and time.monotonic() >= self.rehearsal.started_s + fault.at
            if late or (name == point_of(fault) and self.device.state.step >= (fault.step or 0)):
                del self._faults[file]
                try:
                    file.touch(exist_ok=False)
                except FileExistsError:  # it has struck an earlier life, or begun at another replica
                    continue
                rank = "{}/{}".format(*self.address)
                say(f"fault: {kind_of(fault)} strikes rank {rank} at {name} of step {self.device.state.step}")
                (self._begin_shared if is_shared(fault) else self._strike)(fault)

    def _strike(self, fault: AnyFault) -> None:
        kind = kind_of(fault)
        noted = {"kind": kind, "rank": self.address}
        self._note_fault("fault", noted)
        if isinstance(fault, Pause):
            self.stand_still(fault.duration)
            self._note_fault("heal", noted)
        elif kind == "crash":
            self.crash()
        else:
            assert self._fail_device is not None, "a rank whose GPU fails runs the program"
            self._fail_device(kind)

    def crash(self) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def stand_still(self, seconds: float) -> None:
        """Freeze every Python thread of the process, by sleeping in a call that keeps the interpreter
        lock."""
        ctypes.PyDLL(None).poll(None, 0, int(1000 * seconds))

    def _begin_shared(self, fault: AnyFault) -> None:
        """Begin a fault of the network or the store. Its end is logged in advance, since this process may not
        live to see it."""
        self._note_fault("fault", fault)
        if hasattr(fault, "duration"):
            self._note_fault("heal", fault, fault.duration + getattr(fault, "seconds", 0.0))
        if isinstance(fault, StoreRestart):
            for child in psutil.Process(self.rehearsal.launcher_pid).children():
                with contextlib.suppress(psutil.NoSuchProcess):
                    if "ftruntime.stores.serve" in child.cmdline():
                        child.kill()

    def _note_fault(self, entry: str, fault: object, after_s: float = 0.0) -> None:
        append_line(self.rehearsal.folder / FAULTS, [entry, time.monotonic() + after_s, fault])

    # -- network and store ---------------------------------------------------------------------

    def _transfer(self, send: Callable[..., None], to: Address, frame: Frame, bulk: bool = False) -> None:
        delay_s = self._network.delay_s(self.address, to)
        if delay_s or not self._delayed.empty:  # its round may be over by then, and its memory reused
            frame.views = [memoryview(bytes(view)) for view in frame.views]
        self._delayed.put(to, delay_s, partial(send, to, frame, bulk))

    def _ask_store(self, effect: f.StoreCall) -> None:
        if not self._network.cut(self.address, STORE):
            delay_s = self._network.delay_s(self.address, STORE)
            self._delayed.put("to the store", delay_s, partial(self.store.store_call, effect))

    def handle(self, event: e.Event) -> None:
        if not isinstance(event, e.StoreAnswer | e.Watched):
            super().handle(event)
        elif not (isinstance(event, e.StoreAnswer) and self._is_lost(event.answer)):
            delay_s = self._network.delay_s(STORE, self.address)
            self._delayed.put("from the store", delay_s, partial(super().handle, event))

    def _is_lost(self, answer: object) -> bool:
        network = self._network
        return network.cut(STORE, self.address) or (isinstance(answer, CasDone) and network.loses_answer())
