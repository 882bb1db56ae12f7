"""Every mock GPU does what a device must."""

import pytest

from emulator.virtual.devices.fingerprint import FingerprintDevice
from tests.tools.device_suite import DeviceConformance

from .devices import EmulatedBench


class Emulated(DeviceConformance):
    capabilities = frozenset({"retains", "limited"})


@pytest.mark.quick
class TestFingerprint(Emulated):
    @pytest.fixture
    def bench(self):
        return EmulatedBench(FingerprintDevice)


class TestTensor(Emulated):
    @pytest.fixture
    def bench(self):
        from emulator.virtual.devices.tensor import TensorDevice

        return EmulatedBench(TensorDevice)
