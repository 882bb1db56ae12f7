"""Writes the settings with which ``fthsdp emulate`` repeats a mock-GPU run at full scale in virtual time."""

from pathlib import Path

import msgspec

from faultinject import AnyFault, Phase, Schedule, dump
from faultinject.live.injector import PHASE_POINTS

from ..gpu.models import GIB, MIB, parse_gpus
from .faults import as_crashes
from .report import Sizes
from .settings import DryRunSettings

STEPS_TO_RECOVER = 50
PHASE_OF = {point: Phase(phase) for phase, point in PHASE_POINTS.items()}


def write_emulation(dry_run: DryRunSettings, sizes: Sizes) -> Path:
    """Write settings with the dry run's faults and measured sizes, and return their file.

    Step times keep the emulator's defaults, because a dry run measures none.
    """
    settings = dry_run.folder / "emulate.json"
    schedule = dry_run.folder / "emulate-schedule.json"
    dump(
        Schedule(
            job=dry_run.shape,
            faults=tuple(
                _at_a_phase(each) for fault in dry_run.faults for each in as_crashes(fault, dry_run.shape)
            ),
        ),
        schedule,
    )
    content = {
        "replicas": dry_run.replicas,
        "ranks_per_replica": dry_run.ranks,
        "steps": max((fault.step or 0 for fault in dry_run.faults), default=0) + STEPS_TO_RECOVER,
        "faults": str(schedule),
        "bucket_mib": -(-sizes.gradient_bytes // MIB),
        "state_gib": sizes.state_bytes / GIB,
        "hbm_gib": (dry_run.memory_bytes or parse_gpus(dry_run.gpus)[0].memory_bytes) / GIB,
        "fold": True,
    }
    settings.write_bytes(msgspec.json.format(msgspec.json.encode(content)))
    return settings


def _at_a_phase(fault: AnyFault) -> AnyFault:
    """Return ``fault`` with its injection point replaced by the nearest phase of a step, because ``fthsdp
    emulate --fold`` supports only phases."""
    if not fault.point:
        return fault
    phase = PHASE_OF.get(fault.point, Phase.FORWARD)
    return msgspec.structs.replace(fault, point=None, phase=phase, step=fault.step or 0)
