"""Which errors of NVML make a GPU count as broken."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pynvml
import pytest

from ftruntime.health import gpu_health


@pytest.mark.parametrize(
    ("xids", "minutes_apart", "named"),
    [([13, 94], 1, 0), ([109, 13, 13], 60, 109), ([145, 13], 1, 145), ([145, 13], 60, 0), ([74, 79], 60, 79)],
)
def test_an_xid_counts_if_it_needs_a_reset_and_one_of_nvlink_only_for_a_while(
    monkeypatch, xids, minutes_apart, named
):
    monkeypatch.setattr(gpu_health, "_nvml", lambda: None)
    watch = gpu_health.XidWatch(0, os.getpid())
    nvml = Mock(**{name: value for name, value in vars(pynvml).items() if name.startswith("NVMLError")})
    nvml.nvmlDeviceGetCount.return_value = 1
    nvml.nvmlEventSetWait.side_effect = [
        *(SimpleNamespace(eventData=xid) for xid in xids),
        pynvml.NVMLError(999),
    ]
    clock = SimpleNamespace(monotonic=lambda: 60 * minutes_apart * nvml.nvmlEventSetWait.call_count)
    monkeypatch.setattr(gpu_health, "time", clock)
    watch._listen(nvml, 0, os.getpid())
    assert f"Xid {named} " in watch.fault if named else not watch.fault
