"""Runs the protocol for a replica's folded ranks, which are those that do not run the user's script.

One rank of each group of equivalent ranks (``Rehearsal.seating``) gets a real driver, connections and a
journal, and trains a ``SmallShard``. These ranks are threads of one child process of rank 0, which does not
import torch. Rank 0 sends it three things over a pipe: the settings, a hash of the samples each time that the
script computes a gradient, and None when the training loop ends.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import resource
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

from msgspec.structs import replace

from conformance.journals.run_log import FAULTS, INJECTED
from ftruntime.driver import Settings
from ftruntime.driver.process import AGAIN, OWN_FAULT
from ftruntime.launch.ranks.parent_death import bound
from ftruntime.observe import Observe, say

from .report import append_line
from .settings import Rehearsal
from .small_shard import BUCKET_BYTES, SmallShard
from .striking import RehearsalInjector, RehearsedDriver

DETECTION_S = 2.0  # for the protocol to notice that the child has ended, before rank 0 exits anyway
FINISH_S = 60.0


class FoldedLeader(RehearsedDriver):
    """The driver of rank 0 when only some ranks run the script. It starts the child process that runs the
    protocol for the other ranks, and exits if that process fails."""

    _loop_left = False

    def start(self, until: int = 0) -> None:
        own = {"FTHSDP_NOTICE_SECONDS": "0", "PYTHONPATH": os.pathsep.join(sys.path[1:])}
        command = bound([sys.executable, "-P", "-c", f"from {__name__} import main; main()"])
        self._child = subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, env=os.environ | own)
        self._tell((self.rehearsal, self.settings))
        threading.Thread(target=self._watch_child, name="ft-folded", daemon=True).start()
        super().start(until)

    def gradient_ready(self, corpus_digest: int) -> None:
        self._tell(corpus_digest)

    def pause(self, paused: bool, final: bool = False) -> None:
        if final:
            self._leave_loop()
        super().pause(paused, final)

    def stop(self, seconds: float = 5.0) -> None:
        self._leave_loop()
        self._child.wait(FINISH_S * self.rehearsal.timeout_factor)
        super().stop(seconds)

    def _leave_loop(self) -> None:
        self._loop_left = True
        self._tell(None)

    def _tell(self, message: object) -> None:
        assert self._child.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # see _watch_child
            self._child.stdin.write(pickle.dumps(message))

    def _watch_child(self) -> None:
        status = self._child.wait()
        time.sleep(DETECTION_S)
        if status and not self._loop_left:
            say(f"the folded ranks of replica {self.address[0]} have ended with status {status}")
            os._exit(status if status > 0 else AGAIN)


class FoldedRank(RehearsedDriver):
    """The driver of a rank that runs the protocol but not the user's script.

    The queue ``digests`` receives a hash of the samples each time that the script computes gradients. All
    ranks of a replica get the same gradient requests, so this rank takes exactly one hash per request.
    """

    def __init__(self, rehearsal: Rehearsal, leader: Settings, position: int) -> None:
        ftar = replace(leader.config.ftar, buckets=(BUCKET_BYTES,), sums="ring")  # the others need torch
        config = replace(leader.config, ftar=ftar)
        journal = leader.journal and leader.journal.with_stem(f"{leader.replica}-{position}-{leader.life}")
        settings = replace(leader, config=config, position=position, journal=journal, observe=Observe())
        self._shard = SmallShard(position, 1)
        self.digests = SimpleQueue[int]()
        super().__init__(settings, self._shard)
        self.join(FoldedInjector(rehearsal, self))
        self.watchdog.paused = True  # it waits for the program, which has its own watchdog

    def train(self) -> None:
        """Compute a small stand-in gradient for each ``Work`` that the driver issues, until the job ends."""
        try:
            for work in self.worker.works():
                work.corpus_digest = self.digests.get()
                work.grads[0][:] = self._shard.gradient(work, 0)
                work.ready(0)
            self.stop()
        except BaseException:
            say(traceback.format_exc())
            os._exit(OWN_FAULT)


class FoldedInjector(RehearsalInjector):
    """Injects faults into a stand-in rank, which runs as a thread in a process shared with other ranks."""

    def __init__(self, rehearsal: Rehearsal, driver: FoldedRank) -> None:
        super().__init__(rehearsal, driver.address)
        self._driver = driver

    def crash(self) -> None:
        """Kill this process with all its ranks. The launcher does not watch it, so the crash is logged
        here."""
        me = self._driver.rank.member.me
        if me.incarnation:
            entry = ["crash", time.monotonic(), me.replica, me.incarnation, self.address()[1], INJECTED]
            append_line(self.rehearsal.folder / FAULTS, entry)
        super().crash()

    def freeze(self, seconds: float) -> None:
        """Block this rank's thread, while the other ranks of the process go on."""
        time.sleep(seconds)


def main() -> None:
    """Run all folded ranks of one replica in this child process until the job is over."""
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # four for each rank and peer
    rehearsal, leader = pickle.load(sys.stdin.buffer)
    ranks = [FoldedRank(rehearsal, leader, p) for p in leader.positions if p not in rehearsal.real_ranks]
    with ThreadPoolExecutor(len(ranks), "ft-train") as threads, contextlib.suppress(EOFError):
        for rank in ranks:
            rank.start()
            threads.submit(rank.train)
        while (digest := pickle.load(sys.stdin.buffer)) is not None:
            for rank in ranks:
                rank.digests.put(digest)
        for rank in ranks:
            rank.pause(True, final=True)
