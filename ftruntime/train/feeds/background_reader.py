"""Reads another replica's shard in a child process, so that this rank trains on during the seek.

A thread would not do: loaders draw from the global random generators, which the training uses meanwhile. Nor
would seeking between steps, because one call of ``load_state_dict`` may take minutes.
"""

import multiprocessing
import pickle
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from typing import Any

import torch

from ftruntime.observe import say

from .content import unpickled
from .damage import SampleError
from .shard_reader import ShardReader
from .workers import OpenFile, open_files, tied, unshare

RETRY_S = 60.0  # between two starts of a process that fails


class BackgroundReader:
    """Runs the reader that ``make()`` returns in a forked process. A process that fails is replaced."""

    def __init__(self, make: Callable[[], ShardReader]) -> None:
        self._make = make
        self._start()

    def _start(self) -> None:
        self._started_s = time.monotonic()
        context = multiprocessing.get_context("fork")
        files = open_files()  # before the fork, since this process moves their offsets after it
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(
            target=_serve, args=(self._make, theirs, tied(None), files), daemon=True
        )
        self._process.start()
        theirs.close()
        self._asked: int | None = None
        self._reached: int | None = None

    def follow(self, number: int) -> int | None:
        """Have the process go to batch ``number`` once it is idle. Returns the batch that it last reached."""
        if not self._process.is_alive() and time.monotonic() - self._started_s >= RETRY_S:
            self._start()
        with suppress(EOFError, OSError):
            if self._asked is not None and self._pipe.poll():
                self._answer()
            if self._asked is None and self._reached != number:
                self._ask(number)
        return self._reached if self._process.is_alive() else None

    def get(self, number: int) -> Any:
        """Return the content and the epoch of batch ``number``. Raises SampleError."""
        try:
            if self._asked is not None:
                self._answer()
            self._ask(number)
            return unpickled(self._answer())
        except EOFError, OSError:
            raise SampleError(f"the reader of another replica's shard ended at batch {number}") from None

    def close(self) -> None:
        self._process.kill()
        self._pipe.close()

    def _ask(self, number: int) -> None:
        self._pipe.send(number)
        self._asked = number

    def _answer(self) -> bytes:
        answer = self._pipe.recv_bytes()
        self._reached, self._asked = self._asked, None
        return answer


def _unpinned(make: Callable[[], Any]) -> Any:
    loader = make()
    if hasattr(loader, "pin_memory"):
        loader.pin_memory = False
    return loader


def _serve(
    make: Callable[[], ShardReader], pipe: Connection, tie: Callable[[int], None], files: list[OpenFile]
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the rank trains on after Ctrl-C, until it has saved
    torch.set_num_threads(1)  # OpenMP's threads do not survive a fork
    multiprocessing.current_process().daemon = False  # or the loader could not start workers
    try:
        for file in files:
            unshare(file)
        # The pipe to the rank's tracker is closed now, and spawned workers need one to free their semaphores.
        vars(vars(resource_tracker)["_resource_tracker"]).update(_fd=None, _pid=None)
        tie(0)
        reader = make()
        reader = replace(reader, make=partial(_unpinned, reader.make))  # nor does CUDA
        while True:
            pipe.send_bytes(pickle.dumps(reader.get(pipe.recv())))
    except Exception as error:
        say(f"another replica's shard waits, since a child process cannot read it: {error}")
