"""The part of ``real_bytes.py`` in which jobs restart from a real S3 server, over a link of limited rate."""

import contextlib
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.comparison.real_bytes_run import RANK, Row, Run, running
from benchmarks.pages import seconds_text
from tests.ftruntime.checkpoints import s3

HEADINGS = ["MB/s", "event", "system", "time", "ratio to `dcp.load`", "states read", "states uploaded"]
POD, RESTART, RECOVERY = "a new pod", "a sole replica restarts", "one of two replicas recovers"
BURST_S = 0.02  # makes up for sleeps that end late


class Moved(NamedTuple):
    seconds: float
    read_bytes: int = 0
    uploaded_bytes: int = 0


class Link:
    """Counts the bytes of all connections to the server, and limits their common rate during an event."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._bps = self._free_at_s = 0.0
        self._bytes = [0, 0]

    def carry(self, size_bytes: int, is_upload: bool) -> None:
        with self._lock:
            self._bytes[is_upload] += size_bytes
            self._free_at_s = max(self._free_at_s, time.monotonic() - BURST_S)
            self._free_at_s += size_bytes / self._bps if self._bps else 0.0
            wait_s = self._free_at_s - time.monotonic()
        if wait_s > 0:
            time.sleep(wait_s)

    def next_start(self, run: Run, rate: int, replica: int = 0, kills: bool = False) -> Moved:
        """Measure the next process of ``replica`` up to its first update, at ``rate`` MB/s."""
        earlier = run.events("built", replica=replica)
        self._bps, self._bytes = rate * 1e6, [0, 0]
        if kills:
            os.kill(earlier[-1]["pid"], signal.SIGKILL)
        run.until_restarted(replica, len(earlier))
        self._bps = 0.0
        found = Moved(run.first_update(replica)["wall"], *self._bytes)
        print(f"{rate} MB/s: {found}", file=sys.stderr, flush=True)
        return found


@contextlib.contextmanager
def served() -> Iterator[Link]:
    """Run an empty S3 server, at which this process and its children then point."""
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(s3.S3Server(Path(folder), 4096)) as server,
    ):
        os.environ.update(server.variables)
        server.make_bucket()
        link = Link()
        server.relay.before_sending = link.carry
        yield link


def loads(link: Link, megabytes: int, rates: Sequence[int]) -> Iterator[Moved]:
    with running() as run:
        run.variables["SAVED"] = f"s3://{s3.BUCKET}/plain"
        run.to_the_end("plain", megabytes)
        os.sync()
        for rate in rates:
            run.start(sys.executable, RANK, "plain", megabytes)
            yield link.next_start(run, rate)


def events(link: Link, python: str, megabytes: int, rates: Sequence[int]) -> dict[tuple[int, str], Moved]:
    """Lead one job through each event at each rate."""
    found = {}
    with running(python) as run:

        def new_pod(replicas: int) -> None:
            run.close()
            shutil.rmtree(run.folder / "run", ignore_errors=True)
            os.sync()
            place = f"s3://{s3.BUCKET}/{run.folder.name}"
            run.launch(replicas, "trainer", megabytes, "--checkpoints", place)

        def save() -> None:
            assert run.exit_status(run.fthsdp("tell", "run", "save")) == 0, run.diagnosis()
            os.sync()

        new_pod(1)
        run.until_restarted(0, 0)
        save()
        for rate in rates:
            new_pod(1)
            found[rate, POD] = link.next_start(run, rate)
        save()
        for rate in rates:
            found[rate, RESTART] = link.next_start(run, rate, kills=True)
        new_pod(2)
        for rate in rates:
            run.until_both_train(2)
            os.sync()
            found[rate, RECOVERY] = link.next_start(run, rate, replica=1, kills=True)
    return found


def rows(systems: Mapping[str, str], megabytes: int, rates: Sequence[int], torchft_s: float) -> Iterator[Row]:
    """Measure the first of ``systems``, which are interpreters by name, at all rates, and others at one."""
    with served() as link:
        plain = dict(zip(rates, loads(link, megabytes, rates), strict=True))
        found = {
            name: events(link, python, megabytes, rates[:1] if number else rates)
            for number, (name, python) in enumerate(systems.items())
        }
    for rate in rates:
        lines = [("any start", "`dcp.load`", plain[rate])]
        for event in (RESTART, POD, RECOVERY):
            lines += [(event, name, own[rate, event]) for name, own in found.items() if (rate, event) in own]
        lines += [(RECOVERY, "torchft", Moved(torchft_s))] if torchft_s else []
        for event, name, (seconds, *sizes) in lines:
            states = (f"{size / megabytes / 1e6:.2f}" for size in sizes)
            ratio = f"{seconds / plain[rate].seconds:.2f}"
            yield [str(rate), event, name, seconds_text(seconds), ratio, *states]
