"""Injects faults into gradient chunks, state transfers, donors, checkpoints and data loading."""

import math

from faultinject import vocabulary as v

from ..job.process_faults import faults_of
from .injector import Injector


def corrupt_chunk(i: Injector, fault: v.CorruptChunk, now: float) -> None:
    targets = i.targets(fault)
    i.carefully(fault)
    for process in targets:
        faults_of(process).chunks += fault.count


def corrupt_range(i: Injector, fault: v.CorruptRange, now: float) -> None:
    for process in i.targets(fault):
        faults_of(process).ranges += fault.count


def donor_lost(i: Injector, fault: v.DonorLost, now: float) -> None:
    for process in i.targets(fault):
        faults_of(process).asks += 1


def donor_slow(i: Injector, fault: v.DonorSlow, now: float) -> None:
    """Slow down the targets' state transfers to recovering replicas. Data already sent is unaffected."""
    faults = [faults_of(process) for process in i.targets(fault)]
    for each in faults:
        each.host_slow *= fault.factor

    def heal(now: float) -> None:
        for each in faults:
            each.host_slow /= fault.factor

    i.later(fault.duration, fault, heal)


def checkpoint_damaged(i: Injector, fault: v.CheckpointDamaged, now: float) -> None:
    device = next((process.device for process in i.job.processes.values()), None)
    i.job.storage.damage(fault.position, fault.damage, device)
    i.lasting.append(fault)  # its damage is never undone


def disk_full(i: Injector, fault: v.DiskFull, now: float) -> None:
    for process in i.targets(fault):
        faults = faults_of(process)
        faults.full_until = max(faults.full_until, now + fault.duration)
    i.later(fault.duration, fault)


def loader_stuck(i: Injector, fault: v.LoaderStuck, now: float) -> None:
    for process in i.targets(fault):
        faults = faults_of(process)
        faults.samples_at = max(faults.samples_at, now + fault.duration)
    i.later(fault.duration, fault)


def loader_slow(i: Injector, fault: v.LoaderSlow, now: float) -> None:
    for process in i.targets(fault):
        faults_of(process).late.append((now + fault.duration, fault.seconds))
    i.later(fault.duration, fault)


def loader_killed(i: Injector, fault: v.LoaderKilled, now: float) -> None:
    for process in i.targets(fault):
        faults_of(process).late.append((math.inf, fault.seconds))
