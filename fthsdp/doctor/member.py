"""Runs one of the two processes (*members*) that carry out the checks of ``fthsdp doctor``.

The first argument is a ``Request`` as JSON, and the second is a file descriptor. The process writes its own
findings and the other member's to that descriptor, as lines of JSON.
"""

import itertools
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec
import torch
from msgspec.structs import replace

from ftruntime.ftar import backends
from ftruntime.ftar.transport import ucx
from ftruntime.ftar.waiting import first_line
from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.stores.tcp.line import dial
from ftruntime.wire import checked_token, local_address
from ftruntime.wire.gate import Sponsor
from ftruntime.wire.handshake import is_refusal
from ftruntime.wire.interface import confine_libraries, resolve

from . import host, ring, state_paths
from .findings import KILL, MEETING, STOPPED, Begun, Finding, Request

CHECK_S: Final = 180.0  # includes compiling the loop or the kernel
MEET_S: Final = 300.0
POLL_S: Final = 0.05


class Stop(Exception):
    """Raised when a check has failed that the later ones depend on."""


class Member:
    """Runs the doctor's checks in lockstep with a peer process, and passes their results to ``tell``."""

    def __init__(self, request: Request, tell: Callable[[Finding | Begun], object]) -> None:
        self._request = request
        self._tell = tell
        self._swaps = itertools.count()
        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        self._device = f"cuda:{request.gpu % count}" if count else "cpu"
        self._shares_gpu = count == 1 and not request.remote

    def run(self) -> None:
        """Run all checks that can run. Raises Stop."""
        request = self._request
        if self._device != "cpu":
            torch.accelerator.set_device_index(self._device)
            torch.accelerator.set_stream(torch.Stream(self._device, priority=-1))
        self._require(self._attempt("address", self._choose_address))
        own = [self._attempt(name, partial(check, self._device)) for name, check in host.CHECKS.items()]
        for finding in own:
            self._tell(finding)
        self._require(self._attempt(MEETING, self._meet, MEET_S + CHECK_S))
        theirs = msgspec.json.decode(self._swap(msgspec.json.encode(own)), type=list[Finding])
        for finding in theirs if request.remote else ():
            self._tell(finding)
        site = ring.Site(request, self._device, self._address, self._swap)
        self._together("link for the state", partial(state_paths.link, site))
        self._together("storage", partial(state_paths.storage, site))
        has_ftar = all(
            finding.status in ("ok", "warning") and finding.facts.get("has_ftar", True)
            for finding in (*own, *theirs)
        )
        if has_ftar:
            self._check_ftar(site)
        library = "gloo" if self._device == "cpu" else "NCCL"
        if self._shares_gpu:
            self._tell(Finding("speed of NCCL", "skipped", "it needs two GPUs or two hosts"))
        else:
            self._together(f"speed of {library}", partial(ring.speed, site, "nccl"))
        if has_ftar:
            self._tell(self._attempt(KILL, partial(ring.kill, site)))

    def _check_ftar(self, site: ring.Site) -> None:
        on_gpu = self._device != "cpu"
        for direct in (False, True) if on_gpu else (True,):
            name = "ftar, direct" if direct and on_gpu else "ftar"
            self._together(f"bits of {name}", partial(ring.bits, site, direct))
            self._together(f"speed of {name}", partial(ring.speed, site, "ftar", direct))
        if on_gpu:
            from .waiting_kernel import beside_the_kernel

            self._together("a waiting kernel", partial(beside_the_kernel, self._device))

    def _attempt(self, name: str, check: Callable[[], Finding], limit_s: float = CHECK_S) -> Finding:
        """Run one check and return its result. Any exception becomes a failed result, to be reported."""
        self._tell(Begun(name, limit_s + self._request.seconds))
        try:
            finding = check()
        except Exception as error:
            finding = Finding(name, "failed", first_line(error), {"error": type(error).__name__})
        return replace(finding, check=name, member=self._request.index)

    def _require(self, finding: Finding) -> None:
        self._tell(finding)
        if finding.status == "failed":
            raise Stop

    def _together(self, name: str, check: Callable[[], Finding]) -> None:
        """Run a check that needs both processes. Report this process's result, and also the peer's if the
        peer failed. Raises Stop if the check raised in either process, since they are then out of step."""
        own = self._attempt(name, check)
        self._tell(own)
        self._store.set(f"{name}/{self._request.index}", msgspec.json.encode(own))
        if "error" in own.facts:
            raise Stop
        theirs = msgspec.json.decode(self._store.get(f"{name}/{1 - self._request.index}"), type=Finding)
        if theirs.status == "failed":
            self._tell(theirs)
        if "error" in theirs.facts:
            raise Stop

    def _choose_address(self) -> Finding:
        request = self._request
        self._meeting = resolve(request.host, request.port)
        self._address = local_address(request.interface, self._meeting)
        confine_libraries(self._address)
        if not (backends.missing_modules("ftar") or backends.ucx_conflict()):
            ucx.configure(self._address, backends.platform.gpu(self._device))
        return Finding("", "ok", self._address)

    def _meet(self) -> Finding:
        """Host the rendezvous store, or connect to the peer process's. Access requires ``FTHSDP_TOKEN``."""
        token = checked_token(os.environ["FTHSDP_TOKEN"])
        self._kept: Any
        if self._request.index == 0:
            self._kept = GuardedStore(self._meeting, token, descendants=False)
            self._store = self._kept.serve(MEET_S)
        else:
            self._kept = Sponsor(self._meeting, token, descendants=False, redial=True)
            until_s = time.monotonic() + MEET_S
            while reason := self._kept.failure:
                if is_refusal(reason) or time.monotonic() > until_s:
                    remedy = "start it there with --listen and the same FTHSDP_TOKEN"
                    return Finding("", "failed", f"no doctor at {self._meeting} ({reason}): {remedy}")
                time.sleep(POLL_S)
            self._store = dial(self._meeting.host, self._meeting.port, MEET_S)
        mine = (self._request.size_bytes, self._device == "cpu")
        if tuple(msgspec.json.decode(self._swap(msgspec.json.encode(mine)))) != mine:
            return Finding("", "failed", "the hosts differ in --mib, or only one has a GPU: make them alike")
        return Finding("", "ok", "both processes connected")

    def _swap(self, value: bytes) -> bytes:
        """Send ``value`` to the peer process, and return the value from the peer's matching call."""
        turn = next(self._swaps)
        index = self._request.index
        self._store.set(f"{turn}/{index}", value)
        return bytes(self._store.get(f"{turn}/{1 - index}"))


def main() -> None:
    request = msgspec.json.decode(sys.argv[1], type=Request)
    with open(int(sys.argv[2]), "wb", buffering=0) as pipe:
        try:
            Member(request, lambda message: pipe.write(msgspec.json.encode(message) + b"\n")).run()
        except Stop:
            os._exit(STOPPED)
    os._exit(0)  # libraries may hang at exit after a peer was killed


if __name__ == "__main__":
    main()
