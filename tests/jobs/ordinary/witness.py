"""Lets a test see the rows that an ordinary job trains, set its pace, and cause faults inside it.

The test and the job share the files of the folder ``WITNESS``. Without that variable, the calls do nothing.
"""

import ctypes
import os
import signal
import threading
import time
import zlib
from pathlib import Path

FOLDER = Path(os.environ["WITNESS"]) if "WITNESS" in os.environ else None


def _use_small_buckets():
    """Give a small model the several buckets of a large one, and note the steps in which they start early."""
    from ftruntime.train.loop._reducer import Reducer
    from ftruntime.train.model import bucket_groups

    def start_early(self, *arguments, start=Reducer.start_early):
        with (FOLDER / "early").open("a") as file:
            file.write(f"{self.buckets.work.step}\n")
        return start(self, *arguments)

    bucket_groups.PLAIN_BYTES = 16 << 10
    Reducer.start_early = start_early


if "WITNESS_BUCKETS" in os.environ:
    _use_small_buckets()


def microbatch(step, rows):
    """Call this before the forward pass over ``rows``. ``step`` counts from 0."""
    if FOLDER is None:
        return
    while (FOLDER / f"hold-{step}").exists():
        time.sleep(0.1)
    if (os.environ.get("FTHSDP_REPLICA"), os.environ["RANK"]) == ("0", "1"):
        if _take("kill"):
            os.kill(os.getpid(), signal.SIGKILL)
        if _take("hang"):
            threading.Event().wait()
    with (FOLDER / "rows").open("a") as file:
        file.write("".join(f"{step} {zlib.crc32(row.cpu().numpy().tobytes())}\n" for row in rows))


def read(holds_gil=False):
    """Call this before a read from the storage. A page fault in a memory map ``holds_gil`` while it waits."""
    if FOLDER is None or not (FOLDER / "outage").exists():
        return
    remaining_s = round(float((FOLDER / "outage").read_text()) - time.time())
    if remaining_s > 0:
        (ctypes.PyDLL(None) if holds_gil else time).sleep(remaining_s)


def _take(name):
    is_there = (FOLDER / name).exists()
    if is_there:
        (FOLDER / name).unlink()
    return is_there
