"""Checks a two-process all-reduce: exact results under load, speed, and survival when one process dies."""

import contextlib
import os
import signal
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import torch

from ftruntime.ftar import backends
from ftruntime.ftar.device.stream import synchronize_stream, thread_setup
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Failure, OffersSumBuffers, Summing

from .findings import Finding, Request

MEMBERS: Final = (MemberId(0, 1), MemberId(1, 1))
LARGE_BUCKETS: Final = 4
SMALL_BUCKET_BYTES: Final = 48  # like the one that carries a step's losses
TIMED_ROUNDS: Final = 7
MOST_CHUNK_BYTES: Final = 8 << 20


class Site(NamedTuple):
    """Holds a checking process's settings, device and address. ``swap`` exchanges bytes with its peer."""

    request: Request
    device: str
    address: str
    swap: Callable[[bytes], bytes]


class Ring:
    """Runs one side of a two-process all-reduce. ``sums`` names the back end, which is set up as in a job."""

    def __init__(self, site: Site, sums: str, direct: bool = False) -> None:
        self._index = index = site.request.index
        self._device = torch.device(site.device)
        large = max(16, site.request.size_bytes // LARGE_BUCKETS // 16 * 16)
        self.sizes = (*[large] * LARGE_BUCKETS, SMALL_BUCKET_BYTES)
        chunk_bytes = min(MOST_CHUNK_BYTES, max(16, large // 256 * 16))  # every slot is used more than once
        config = JobConfig(replicas=1, ftar=Ftar(self.sizes, chunk_bytes, sums=sums))
        os.environ[backends.DIRECT_VARIABLE] = str(int(direct))
        self._back_end = backends.chosen(config, "float32", site.address, site.device)(MEMBERS[index])
        self._back_end.meet(MEMBERS[1 - index], site.swap(self._back_end.card))
        self._values = [self._random(seed) for seed in range(len(MEMBERS))]
        self._round = 0
        self._sums: Sequence[torch.Tensor] = [self._own_bytes(bucket) for bucket in range(len(self.sizes))]

    def _random(self, seed: int) -> torch.Tensor:
        values = torch.randn(self.sizes[0] // 4 + 16, generator=torch.Generator().manual_seed(seed))
        return values.to(self._device)

    def _gradient(self, member: int, bucket: int) -> torch.Tensor:
        """Return a test gradient unique to the round and bucket, so that a stale chunk gives a wrong sum."""
        return self._values[member][: self.sizes[bucket] // 4] * (self._round * len(self.sizes) + bucket + 1)

    def _own_bytes(self, bucket: int) -> torch.Tensor:
        return self._gradient(self._index, bucket).view(torch.uint8)

    def sum(
        self, members: tuple[MemberId, ...] = MEMBERS, before: Callable[[], object] = lambda: None
    ) -> float:
        """Run one all-reduce, and return its seconds. ``before`` is called just before it. Raises Failure."""
        self._round += 1
        grads = [self._own_bytes(bucket) for bucket in range(len(self.sizes))]
        offers = self._back_end if isinstance(self._back_end, OffersSumBuffers) else None
        self._sums = ()
        self._sums = (offers and offers.sum_buffers(self.sizes)) or list(map(torch.zeros_like, grads))
        synchronize_stream(self._device)
        before()
        began_s = time.perf_counter()
        self._back_end.all_reduce(Summing(self._round, members, self.sizes, grads, self._sums))
        return time.perf_counter() - began_s

    def wrong_values(self, members: Sequence[int] = (0, 1)) -> int:
        """Count the elements of the last all-reduce that differ from torch's own sum. The comparison can be
        exact, because the sum of two numbers does not depend on their order."""
        wrong = 0
        for bucket, total in enumerate(self._sums):
            expected = sum(self._gradient(member, bucket) for member in members)
            wrong += int((total.view(torch.float32) != expected).sum())
        return wrong

    def close(self) -> None:
        self._back_end.close()


def bits(site: Site, direct: bool) -> Finding:
    """Check that the fault-tolerant all-reduce (FTAR) gives exactly torch's sums while the device is busy."""
    rounds = 0
    wrong = 0
    with contextlib.closing(Ring(site, "ftar", direct)) as ring, _load(torch.device(site.device)):
        until_s = time.monotonic() + site.request.seconds
        while rounds < 2 or _both(site, time.monotonic() < until_s):
            ring.sum()
            wrong += ring.wrong_values()
            rounds += 1
    facts = {"rounds": rounds, "bytes": rounds * sum(ring.sizes), "wrong_values": wrong}
    summed = f"{rounds} all-reduces, {facts['bytes'] / 1e9:.2g} GB"
    if wrong:
        return Finding("", "failed", f"{wrong} WRONG values in {summed}: set FTHSDP_SUMS=nccl", facts)
    return Finding("", "ok", f"all are correct under load ({summed})", facts)


def _both(site: Site, wants: bool) -> bool:
    return site.swap(bytes([wants])) == b"\1" and wants


@contextlib.contextmanager
def _load(device: torch.device) -> Iterator[None]:
    """Keep ``device`` busy with matrix products and copies, as a backward pass does."""
    width = 64 if device.type == "cpu" else 4096
    set_up = thread_setup(device)
    stop = threading.Event()

    def work() -> None:
        set_up()
        if device.type != "cpu":
            torch.accelerator.set_stream(torch.Stream(device))
        matrix = torch.ones(width, width, device=device)
        while not stop.wait(1e-3 if device.type == "cpu" else 0):
            (matrix @ matrix).repeat(8, 1)
            synchronize_stream(device)

    thread = threading.Thread(target=work, name="load", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def speed(site: Site, sums: str, direct: bool = False) -> Finding:
    """Measure the bytes of gradients that are summed in a second. The first round is not timed."""
    with contextlib.closing(Ring(site, sums, direct)) as ring:
        seconds = [ring.sum(before=lambda: site.swap(b"")) for _ in range(1 + TIMED_ROUNDS)][1:]
    size = sum(ring.sizes)
    rate = size / statistics.median(seconds)
    facts = {"bytes": size, "seconds": seconds, "bytes_per_second": rate}
    return Finding("", "ok", f"{rate / 1e9:.2f} GB/s of gradients", facts)


def kill(site: Site) -> Finding:
    """Kill member 1 during a round. Member 0 must report member 1 as failed, and then sum without it."""
    with contextlib.closing(Ring(site, "ftar")) as ring:
        half_s = ring.sum(before=lambda: site.swap(b"")) / 2

        def begin() -> None:
            site.swap(b"")
            if site.request.index == 1:
                threading.Timer(half_s, os.kill, (os.getpid(), signal.SIGKILL)).start()

        began_s = time.monotonic()
        try:
            ring.sum(before=begin)
            while True:
                began_s = time.monotonic()
                ring.sum()
        except Failure as failure:
            noticed_s = time.monotonic() - began_s
            report = failure.report
        ring.sum(MEMBERS[:1])
        wrong = ring.wrong_values([0])
    facts = {"seconds": noticed_s, "reason": report.reason, "wrong_values": wrong}
    if wrong or report.accused != (1,):
        return Finding("", "failed", f"{wrong} wrong values after the error: {report.reason}", facts)
    return Finding(
        "", "ok", f"noticed after {1e3 * noticed_s:.0f} ms, and the next all-reduce was correct", facts
    )
