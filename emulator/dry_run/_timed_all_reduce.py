"""Records the all-reduce between replicas for the prediction of a step's time.

The all-reduce that a dry run really makes runs on other threads, and often sums only tracked elements.
"""

from collections.abc import Callable
from typing import Any, Final

from ftruntime.driver import Work
from ftruntime.ftar.backends import nccl_overlaps
from ftruntime.protocol.config import JobConfig
from ftruntime.rank_memory import wire_bytes

from ..gpu.machine import Machine
from ..gpu.models import MAX_DEVICES
from ..gpu.timing import work as timing
from ..gpu.timing.recording import REPLAY, SYNC_STREAM

STREAM_NUMBER: Final = 999  # beyond torch's pools of streams


class TimedAllReduce:
    """Records each bucket of one step of the job ``config`` when it is ready, and passes it to ``report``."""

    def __init__(
        self, machine: Machine, config: JobConfig, position: int, report: Callable[[Work, int, Any], object]
    ) -> None:
        self._machine = machine
        self._config = config
        self._group = f"ring {position}"
        self._report = report
        self._ready: list[int] = []  # the order that a job's plans have after its first steps
        self._sent = 0

    def __call__(self, work: Work, bucket: int, event: Any) -> None:
        config, recorder = self._config, self._machine.recorder
        current = self._machine.backend.current_stream(-1)
        stream = STREAM_NUMBER * MAX_DEVICES + current % MAX_DEVICES
        if bucket not in self._ready:
            self._ready.append(bucket)
        is_last = len(self._ready) == len(config.ftar.buckets)
        overlaps = config.ftar.sums != "nccl" or nccl_overlaps(config.ranks_per_replica)
        with self._machine.lock:
            recorder.order(current, stream)
            while self._sent < len(self._ready) and (overlaps or is_last):
                recorder.add_work(REPLAY, stream, self._collective(self._ready[self._sent]))
                self._sent += 1
            if is_last:
                recorder.add(SYNC_STREAM, stream)
        self._report(work, bucket, event)

    def _collective(self, bucket: int) -> timing.Work:
        ftar = self._config.ftar
        size = wire_bytes(ftar.buckets[bucket], ftar.wire_dtype)
        name = "all-reduce between replicas"
        work = timing.Work(name, "all_reduce", bytes=size, group=self._group, ranks=self._config.replicas)
        return work._replace(by_ftar=ftar.sums == "ftar")
