"""Devices for tests: small, fast, with round numbers."""

from contextlib import contextmanager

from emulator.virtual.devices.compute_time import ComputeConfig, ComputeModel
from emulator.virtual.devices.corpus import Corpus
from emulator.virtual.devices.fingerprint import Shared
from emulator.virtual.devices.hardware import MemoryConfig
from emulator.virtual.devices.memory import OutOfMemory
from ftruntime.protocol.ledger import SampleRange
from tests.tools.device_suite.rank import ROOT

BUCKETS = (40, 96)
RANGES = (SampleRange(0, 0, 2),)
MEMORY = MemoryConfig(hbm=4000, host=4000, params=100, optimizer=200, activations=500)
TIMES = ComputeConfig(
    forward_s=1.0, backward_s=2.0, apply_s=0.5, jitter=0.0, first_step_s=9.0, reduce_bps=100.0, copy_bps=100.0
)
GRADS = sum(BUCKETS)


def shared(memory=MEMORY, times=TIMES, retention="device", seed=7):
    model = ComputeModel(times, len(BUCKETS), seed)
    return Shared(seed, BUCKETS, 64, 3, retention, memory, model)


def corpus(text=b"some tokens", digest=99):
    return Corpus(digest, lambda: text)


class EmulatedBench:
    """Devices of ``kind`` for the conformance suite; see ``tests.tools.device_suite.Bench``."""

    buckets, ranges = (32, 96), 3

    def __init__(self, kind):
        self._kind, self._shared = kind, shared()._replace(bucket_bytes=self.buckets)

    def device(self, replica):
        return self._kind(replica, 5, self._shared, ROOT)

    def used(self, device):
        return device.hbm.used + device.host.used

    @contextmanager
    def full(self, device):
        memories = (device.hbm, device.host)
        limits = [memory.limit for memory in memories]
        for memory in memories:
            memory.limit = memory.used
        yield OutOfMemory
        for memory, limit in zip(memories, limits, strict=True):
            memory.limit = limit

    def damaged(self, data):
        return self.device(0).spoilt_range(data)
