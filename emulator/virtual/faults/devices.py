"""Injects device faults: failure, lack of memory, slowness, and corrupt states or gradients."""

from faultinject import vocabulary as v
from faultinject.spares import broken_gpus

from ..cluster.link_faults import LinkFaultKind
from ..devices.compute_time import Slowdown
from ..job.process import Process
from ..job.process_faults import fail, faults_of
from .injector import Injector
from .network import hinder

FLIPPED_BIT = 17


def uncorrectable_ecc(i: Injector, fault: v.UncorrectableEcc, now: float) -> None:
    for process in i.targets(fault):
        faults_of(process).doom = "uncorrectable ECC error"


def gpu_lost(i: Injector, fault: v.GpuLost, now: float) -> None:
    for process in i.targets(fault):
        if process.alive:  # the first of a host takes its replica along
            fail(process, "the GPU fell off the bus", now)


def gpu_broken(i: Injector, fault: v.GpuBroken, now: float) -> None:
    for process in i.targets(fault):
        i.job.hosts.crashed(process, fault.cause or "the GPU is broken", now)
    if i.runs_hub:
        replica, gpus = broken_gpus(fault, i.job.shape)
        i.hub.launcher.gpus_broke(replica, gpus, now + fault.duration, now)


def gpu_repaired(i: Injector, fault: v.GpuRepaired, now: float) -> None:
    if i.runs_hub:
        i.hub.launcher.gpus_repaired(fault.replica, now)


def out_of_memory(i: Injector, fault: v.OutOfMemory, now: float) -> None:
    for process in i.targets(fault):
        process.device.squeeze()


def slow(i: Injector, fault: v.Slow, now: float) -> None:
    """Slow down the target's links or its device, until the fault ends."""
    if fault.part == "link":
        for spell in _spells(fault, now):
            hinder(i, fault, LinkFaultKind.BANDWIDTH, min(1.0, 1.0 / fault.factor), *spell)
        i.later(fault.duration, fault)
        return
    targets = i.targets(fault)
    slowdowns = tuple(Slowdown(begin, end, fault.factor) for begin, end in _spells(fault, now))
    for process in targets:
        process.device.slow_down(slowdowns)

    def end(now: float) -> None:
        for process in targets:
            process.device.forget_slowdowns(now)

    i.later(fault.duration, fault, end)


def _spells(fault: v.Slow, now: float) -> list[tuple[float, float]]:
    """Return the intervals in which the target is slow: the whole duration, or half of each period."""
    end = now + fault.duration
    if fault.period is None:
        return [(now, end)]
    starts = [now + n * fault.period for n in range(1 + int(fault.duration / fault.period))]
    return [(start, min(end, start + fault.period / 2)) for start in starts if start < end]


def _shift(process: Process) -> int:
    """Return by how much the flipped bit moves. Two replicas with one flip would outvote a healthy one."""
    return process.address[0]


def corrupt_gradient(i: Injector, fault: v.CorruptGradient, now: float) -> None:
    for process in i.registered(fault):
        process.device.flip_bit(FLIPPED_BIT + _shift(process), fault.probability or 0.0, fault.bits)


def nan_gradient(i: Injector, fault: v.NanGradient, now: float) -> None:
    for process in i.registered(fault):
        process.device.poison()


def inf_gradient(i: Injector, fault: v.InfGradient, now: float) -> None:
    for process in i.registered(fault):
        process.device.overflow()


def _corrupt_state(i: Injector, fault: v.CorruptParameter | v.CorruptOptimizer, now: float) -> None:
    part = "optimizer" if isinstance(fault, v.CorruptOptimizer) else "parameter"
    for process in i.registered(fault):
        process.device.flip_shift = _shift(process)
        process.device.flip_state(part, fault.bits)
        if process.pending and process.pending[0] == "installed":  # or the log would show a repair
            process.pending[-2] = process.device.digest()
    i.lasting.append(fault)  # its damage is never undone


corrupt_parameter = corrupt_optimizer = _corrupt_state
