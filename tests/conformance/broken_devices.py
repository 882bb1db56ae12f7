"""Devices that are broken in one way each, and the tests that must notice. Run by test_broken.py."""

import pytest

from emulator.virtual.devices.fingerprint import FingerprintDevice
from emulator.virtual.devices.tensor import TensorDevice
from tests.emulator.virtual.devices import EmulatedBench
from tests.tools.device_suite import DeviceConformance

DIGESTS = "test_g4_digests_are_equal_exactly_when_all_that_went_in_is"
FROZEN = "test_g4_a_frozen_copy_stays_as_it_was"
INSTALLS = "test_g4_who_installs_a_state_trains_on_to_the_donors_bits"
DAMAGED = "test_g4_a_damaged_range_is_not_intact"
OTHERS = "test_g5_gradients_of_other_samples_or_another_state_are_not_reused"
UNFINISHED = "test_g5_gradients_that_were_not_finished_are_not_reused"
CATCHER = "test_g6_a_catcher_adds_nothing"
FULL = "test_g12_out_of_memory_changes_nothing"
FREE = "test_g12_what_is_given_back_is_free_and_only_once"
LEAKS = "test_g12_many_steps_and_recoveries_leave_nothing"


class Base(DeviceConformance):
    capabilities = frozenset({"retains", "limited"})
    device, fails = FingerprintDevice, frozenset()

    @pytest.fixture
    def bench(self):
        return EmulatedBench(self.device)


class TestGood(Base):
    """Nothing is wrong with it."""


class TestForgetsTheDivisor(Base):
    fails = frozenset({DIGESTS})

    class device(FingerprintDevice):
        def _updated(self, round, reduced, divisor, lr_factor, scalars):
            return super()._updated(round, reduced, 1, lr_factor, scalars)


class TestFrozenCopyIsTheStateItself(Base):
    fails = frozenset({FROZEN})

    class device(FingerprintDevice):
        def range_data(self, lineage, index):
            return self._cut(self.state, index) if lineage in self._frozen else None


class TestJoinsRangesAsTheyCame(Base):
    fails = frozenset({INSTALLS})

    class device(TensorDevice):
        def _join(self, parts):
            return super()._join(dict(enumerate(parts.values())))


class TestTakesAnyRange(Base):
    fails = frozenset({DAMAGED})

    class device(FingerprintDevice):
        def intact(self, index, data):
            return True


class TestReusesWhateverThereIs(Base):
    fails = frozenset({OTHERS})

    class device(FingerprintDevice):
        def can_reuse(self, ranges):
            return self._retained is not None


class TestReusesWhatWasStopped(Base):
    fails = frozenset({UNFINISHED})

    class device(FingerprintDevice):
        def abort(self, now):
            self.computed()


class TestCatcherAddsWhatItHas(Base):
    fails = frozenset({CATCHER})

    class device(FingerprintDevice):
        def exchange(self, round, geometry, index, tapped=False, zeros=False):
            return super().exchange(round, geometry, index, tapped, zeros and self._grads is None)


class TestForgetsGradientsBeforeItHasMemoryForOthers(Base):
    fails = frozenset({FULL})

    class device(FingerprintDevice):
        def _make_room(self):
            self.forget_gradients()
            super()._make_room()


class TestKeepsTheMemoryOfFrozenCopies(Base):
    fails = frozenset({FREE, LEAKS})

    class device(FingerprintDevice):
        def release(self, lineage):
            self._frozen.pop(lineage, None)
