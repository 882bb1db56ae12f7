"""The mock GPU: arithmetic, memory, streams, states and faults."""

import struct

import msgspec
import pytest

from emulator.virtual.devices.compute_time import ComputeConfig, ComputeModel, Slowdown, Stream, done_at
from emulator.virtual.devices.fingerprint import FingerprintDevice
from emulator.virtual.devices.hardware import MemoryConfig
from emulator.virtual.devices.memory import Memory, OutOfMemory
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ledger import SampleRange
from tests.tools.device_suite.interface import Device
from tests.tools.device_suite.ring import run_ring, run_tap

from .devices import BUCKETS, GRADS, MEMORY, RANGES, TIMES, corpus, shared

M = (1 << 64) - 1
ROOT = "0" * 32
GEOMETRY = geometry(BUCKETS, 2, 16, 2)


def _mix(x):
    """As the checker has it: written down again, from the definition."""
    x &= M
    x ^= x >> 30
    x = x * 0xBF58476D1CE4E5B9 & M
    x ^= x >> 27
    x = x * 0x94D049BB133111EB & M
    return x ^ x >> 31


def _device(replica=0, position=5, **changes):
    return FingerprintDevice(replica, position, shared(**changes), ROOT)


def _pair(tapped=False, **changes):
    devices = [_device(replica, **changes) for replica in (0, 1)]
    for number, device in enumerate(devices):
        device.launch(RANGES, corpus(digest=number), False, 0.0)
        device.computed()
    run_ring([d.exchange(1, GEOMETRY, i, tapped) for i, d in enumerate(devices)], GEOMETRY)
    return devices


def test_a_new_device_starts_at_step_zero_with_the_root_lineage():
    device: Device = _device()
    assert (device.step, device.lineage) == (0, ROOT)


def test_gradients_and_states_match_the_reference_definition():
    devices = _pair()
    state = _mix(7 * 0x9E3779B97F4A7C15 + 5 + 1)
    assert all(d.digest() == state for d in devices)
    grads = [
        [
            _mix(state ^ _mix(digest + 5 * 0x9E3779B97F4A7C15 + b * 0xD1B54A32D192ED03 + 1))
            for b in range(len(BUCKETS))
        ]
        for digest in (0, 1)
    ]
    assert [d.grads_for_log() for d in devices] == grads
    reduced = [(a + b) & M for a, b in zip(*grads, strict=True)]
    assert [d.reduced_for_log(1) for d in devices] == [reduced, reduced]
    scalars = devices[0].measure(1)
    assert scalars == (float(reduced[1] >> 40),)
    bits = [struct.unpack("<Q", struct.pack("<d", x))[0] for x in (0.5, scalars[0])]
    after = _mix(state ^ _mix(reduced[0] + 3 * reduced[1] + 2 * 0x9E3779B97F4A7C15 + sum(bits)))
    for device in devices:
        device.apply(1, "one", 2, 0.5, scalars, 10.0)
        assert (device.digest(), device.step, device.lineage) == (after, 1, "one")


def test_a_catcher_that_applies_held_sums_gets_the_same_bits():
    devices = _pair(tapped=True)
    learner = _device(2)
    run_tap(devices[1].buffer(1), learner.hold(1, GEOMETRY, 1), GEOMETRY)
    for device in (*devices, learner):
        device.apply(1, "one", 2, 1.0, (3.0,), 10.0)
    assert len({d.digest() for d in (*devices, learner)}) == 1
    assert devices[0].buffer(1) is not None, "learners may still ask"
    assert learner.buffer(1) is None


@pytest.mark.parametrize(("divisor", "lr", "scalars"), [(3, 1.0, (1.0,)), (2, 0.5, (1.0,)), (2, 1.0, (2.0,))])
def test_divisor_learning_rate_and_scalars_each_change_the_update(divisor, lr, scalars):
    one, other = _pair()
    one.apply(1, "one", 2, 1.0, (1.0,), 0.0)
    other.apply(1, "one", divisor, lr, scalars, 0.0)
    assert one.digest() != other.digest()


def test_buckets_become_ready_spread_over_the_backward_pass():
    assert _device().launch(RANGES, corpus(), False, 10.0).ready == (12.0, 13.0)


def test_a_retry_reuses_gradients_of_equal_base_and_ranges_only():
    device = _pair()[0]
    before = device.grads_for_log()
    device.drop(1)
    again = device.launch(RANGES, corpus(digest=5), True, 20.0)
    assert (again.reused, again.ready, device.grads_for_log()) == (True, (20.0, 20.0), before)
    other = (SampleRange(0, 2, 2),)
    assert not device.can_reuse(other)
    assert not device.launch(other, corpus(digest=5), True, 20.0).reused


def test_retention_none_reuses_nothing_and_retention_host_fetches_the_gradients_back():
    device = _pair(retention="none")[0]
    device.drop(1)
    assert not device.can_reuse(RANGES) and device.hbm.used == _device().hbm.used
    device = _pair(retention="host")[0]
    device.drop(1)
    assert device.launch(RANGES, corpus(), True, 20.0).ready[0] == 20.0 + GRADS / 100.0


def test_gradients_that_were_aborted_are_not_retained():
    device = _device()
    device.launch(RANGES, corpus(), False, 0.0)
    device.abort(1.0)
    assert not device.can_reuse(RANGES)
    assert device.launch(RANGES, corpus(), True, 1.0).ready == (3.0, 4.0), "the stream is free again"


@pytest.mark.parametrize("retention", ["device", "host", "none"])
def test_buffers_allocate_their_size_and_free_all_of_it(retention):
    device = _device(retention=retention)
    empty, state = device.hbm.used, MEMORY.state
    retained = GRADS * (retention == "host")
    steps = [  # what is done, and how many bytes it takes on the device and on the host
        (lambda: device.launch(RANGES, corpus(), False, 0.0), GRADS + MEMORY.activations, retained),
        (lambda: device.exchange(1, geometry(BUCKETS, 1, 16, 2), 0, True), GRADS, 0),
        (device.computed, -MEMORY.activations, 0),
        (lambda: device.hold(2, GEOMETRY, 1), GRADS, 0),
        (lambda: device.freeze(ROOT, 0.0), 0, state),
        (lambda: device.freeze(ROOT, 0.0), 0, 0),
        (lambda: device.restore("x", 1, 0.0), 0, state),
        (lambda: device.apply(1, "one", 1, 1.0, (1.0,), 0.0), -GRADS, -retained),
        (lambda: device.drop(2), -GRADS, 0),
        (lambda: device.release(ROOT), 0, -state),
        (lambda: device.unstage("x"), 0, -state),
    ]
    for step, hbm, host in steps:
        before = device.hbm.used, device.host.used
        step()
        assert (device.hbm.used - before[0], device.host.used - before[1]) == (hbm, host)
    assert device.resources() == {"buffers": 0, "held": 0, "frozen": 0, "staged": 0}
    assert (device.hbm.used, device.host.used) == (empty + GRADS, 0), "what learners may ask for is left"


@pytest.mark.parametrize(
    ("where", "name", "limit", "act"),
    [
        ("hbm", "grads", 400, lambda d: d.launch(RANGES, corpus(), False, 0.0)),
        ("hbm", "activations", 900, lambda d: d.launch(RANGES, corpus(), False, 0.0)),
        ("host", "retained", 100, lambda d: d.launch(RANGES, corpus(), False, 0.0)),
        ("hbm", "held", 400, lambda d: d.hold(1, GEOMETRY, 0)),
        ("host", "frozen", 299, lambda d: d.freeze(ROOT, 0.0)),
        ("host", "staged", 299, lambda d: d.stage("x", 0, (0, 0))),
    ],
)
def test_memory_beyond_the_limit_fails_with_the_numbers_and_changes_nothing(where, name, limit, act):
    limits = msgspec.structs.replace(MEMORY, **{where: limit})
    device = _device(memory=limits, retention="host" if name == "retained" else "device")
    before = (device.hbm.used, device.host.used)
    with pytest.raises(OutOfMemory, match=f"{name} wants .* of {limit:,} are in use.*memory.{where}"):
        act(device)
    assert (device.hbm.used, device.host.used) == before


def test_a_state_too_large_for_the_device_is_refused_at_the_start():
    with pytest.raises(OutOfMemory, match="optimizer wants 200"):
        _device(memory=msgspec.structs.replace(MEMORY, hbm=250))


def test_no_more_memory_is_given_back_than_was_taken():
    memory = Memory("hbm", 10)
    memory.take("a", 7)
    memory.give(7)
    assert memory.used == 0
    with pytest.raises(AssertionError):
        memory.give(1)


def test_a_state_is_transferred_in_ranges():
    donor, catcher = _pair()[0], _device(2, seed=8)
    donor.freeze(ROOT, 0.0)
    donor.apply(1, "one", 2, 1.0, (1.0,), 0.0)
    for index in (2, 0, 1):
        data = donor.range_data(ROOT, index)
        assert catcher.intact(index, data)
        catcher.stage(ROOT, index, data)
    assert catcher.digest() != donor.digest()
    catcher.install(0, ROOT, 0.0)
    assert catcher.digest() == _device().digest(), "the frozen copy is the state before the update"
    donor.release(ROOT)
    assert donor.range_data(ROOT, 0) is None


def test_a_damaged_or_misplaced_range_is_not_intact():
    donor = _device()
    donor.freeze(ROOT, 0.0)
    content, checksum = donor.range_data(ROOT, 0)
    assert not donor.intact(0, (content ^ 1, checksum))
    assert not donor.intact(1, (content, checksum))


def test_ranges_mixed_from_two_states_match_neither():
    first, second, catcher = _device(0), _device(0, seed=8), _device(2)
    for device in (first, second):
        device.freeze(ROOT, 0.0)
    for index, donor in enumerate((first, second, first)):
        catcher.stage(ROOT, index, donor.range_data(ROOT, index))
    catcher.install(0, ROOT, 0.0)
    assert catcher.digest() not in (first.digest(), second.digest())


def test_an_incomplete_state_is_never_installed():
    device = _device()
    device.stage(ROOT, 0, (1, 2))
    with pytest.raises(AssertionError, match="all of its ranges"):
        device.install(0, ROOT, 0.0)


def test_a_snapshot_restores_the_state():
    device, other = _pair()[0], _device(3, seed=8)
    other.restore(ROOT, device.snapshot(), 0.0)
    other.install(0, ROOT, 0.0)
    assert other.digest() == device.digest()


def test_streams_run_in_order_and_wait_for_events():
    stream, other = Stream(), Stream()
    assert (stream.enqueue(1.0, 2.0), stream.enqueue(1.0, 2.0), stream.enqueue(9.0, 1.0)) == (3.0, 5.0, 10.0)
    other.wait(stream.free)
    assert other.enqueue(0.0, 1.0) == 11.0


def test_an_update_waits_for_a_running_copy_of_the_state():
    device = _pair()[0]
    copied = device.freeze(ROOT, 10.0)
    assert copied == 10.0 + 300 / 100.0
    assert device.apply(1, "one", 2, 1.0, (1.0,), 10.0) == copied + TIMES.apply_s


def test_a_copy_waits_for_the_update_before_it():
    device = _pair()[0]
    applied = device.apply(1, "one", 2, 1.0, (1.0,), 10.0)
    assert device.freeze("one", 10.0) == applied + 300 / 100.0


def test_a_slow_device_takes_longer_until_the_fault_ends():
    device = _device()
    device.slow_down((Slowdown(0.0, 1e6, 3.0),))
    assert device.launch(RANGES, corpus(), False, 0.0).ready == (6.0, 9.0)
    assert device.freeze(ROOT, 0.0) == 3.0 * MEMORY.state / 100.0
    assert device.launch(RANGES, corpus(), False, 1e6).ready == (1e6 + 2.0, 1e6 + 3.0)


@pytest.mark.parametrize(
    ("start", "slowdowns", "done"),
    [
        (0.0, [(0.0, 10.0, 20.0)], 49.5),
        (10.0, [(0.0, 10.0, 20.0)], 50.0),
        (0.0, [(0.0, 10.0, 2.0), (20.0, 30.0, 2.0)], 50.0),
        (0.0, [(0.0, 20.0, 2.0), (10.0, 30.0, 5.0)], 62.0),
    ],
)
def test_a_slowdown_stretches_only_the_work_that_it_overlaps(start, slowdowns, done):
    assert done_at(start, 40.0, tuple(Slowdown(*one) for one in slowdowns)) == done


def test_a_flipped_bit_silently_corrupts_one_gradient():
    device = _device()
    device.launch(RANGES, corpus(), False, 0.0)
    good = device.grads_for_log()
    device.flip_bit(63)
    assert device.launch(RANGES, corpus(), False, 0.0).finite
    assert [a ^ b for a, b in zip(good, device.grads_for_log(), strict=True)] == [1 << 63, 0]
    device.launch(RANGES, corpus(), False, 0.0)
    assert device.grads_for_log() == good


def test_an_injected_nan_affects_one_gradient_only():
    device = _device()
    device.poison()
    assert [device.launch(RANGES, corpus(), False, 0.0).finite for _ in range(2)] == [False, True]


def test_jitter_is_bounded_and_depends_on_seed_replica_and_step():
    model = ComputeModel(ComputeConfig(jitter=0.1), 1, 3)
    times = {(r, s): model.ready(r, s, 0.0, 1.0)[0] for r in range(6) for s in range(6)}
    assert len(set(times.values())) == 36
    assert all(18 * 0.9 <= t <= 18 * 1.1 for t in times.values())
    assert times[2, 3] == ComputeModel(ComputeConfig(jitter=0.1), 1, 3).ready(2, 3, 0.0, 1.0)[0]


def test_a_state_too_small_to_have_parameters_is_refused():
    with pytest.raises(ConfigError, match=r"memory\.params is 0"):
        MemoryConfig(params=0).check()
