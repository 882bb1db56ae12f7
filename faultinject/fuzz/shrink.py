"""Shrinks a failing case to fewer faults, shorter faults and a smaller job that still fail the same way."""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from ..errors import ScheduleError
from ..schedule import check
from ..vocabulary import AnyFault
from .case import Case
from .promised import is_promised

TRIES = 120  # runs that one case is worth
LENGTHS = ("duration", "delay", "seconds")
ROUND = (10.0, 30.0, 60.0, 100.0)  # seconds that a person reads at a glance
SIMPLER: dict[str, tuple[Any, ...]] = {
    "ranks_per_replica": (1, 2, 3),
    "replicas": (2, 3),
    "buckets": (1,),
    "bucket_mib": (1,),
    "checkpoint_every": (0,),
    "jitter": (0.0,),
    "catch_up": ("tap",),
    "gradient_retention": ("device",),
    "slots": (8,),
    "chunk_mib": (1,),
    "fan_out": (32,),
    "samples_per_step": (8,),
    "divisor": ("contributors",),
    "lr_scaling": ("sqrt",),
    "min_replicas": (1, 2),
    "step_seconds": (20.0,),
    "buildings": (12,),
    "seed": (0,),
}


def shrink(case: Case, fails: Callable[[Case], bool], tries: int = TRIES) -> Case:
    """Return the smallest variant of ``case`` that still ``fails``, after at most ``tries`` attempts.

    ``fails`` gets only variants that are valid and that the protocol promises to survive, like ``case``.
    """
    left = tries
    while True:
        for simpler in filter(_is_sound, _simpler(case)):
            if left == 0:
                return case
            left -= 1
            if fails(simpler):
                case = simpler
                break
        else:
            return case


def _simpler(case: Case) -> Iterator[Case]:
    """Yield the variants of ``case`` that are simpler in one respect, the most useful ones first."""
    for faults in (*_fewer(case.faults), *_shorter(case.faults)):
        yield msgspec.structs.replace(case, faults=faults)
    for job in _fewer_settings(case.job):
        yield msgspec.structs.replace(case, job=job)
    for name, values in SIMPLER.items():
        for value in values[: values.index(case.job[name])] if case.job[name] in values else values:
            if name not in ("replicas", "ranks_per_replica", "min_replicas") or value < case.job[name]:
                yield msgspec.structs.replace(case, job=_with(case.job, name, value))


def _fewer_settings(job: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield variants of ``job`` with fewer settings. The first turns off ``agreed_end``, if it is on. The
    others drop all overrides, then each half of them, then each single one."""
    if job.get("agreed_end"):
        yield {**job, "agreed_end": False}
    overrides = job.get("overrides", {})
    names = list(overrides)
    half = len(names) // 2
    for left_out in [names, names[:half], names[half:]] * (half > 1) + [[name] for name in names]:
        kept = {name: value for name, value in overrides.items() if name not in left_out}
        earlier = overrides["origin"].get("step", 0) if "origin" in left_out else 0
        yield {**job, "overrides": kept, "steps": job["steps"] - earlier}


def _with(job: dict[str, Any], name: str, value: Any) -> dict[str, Any]:
    changed = {**job, name: value}
    return {**changed, "min_replicas": min(changed["min_replicas"], changed["replicas"])}


def _is_sound(case: Case) -> bool:
    job = case.job
    too_small = job.get("on_gpu_loss") == "shrink" and job["ranks_per_replica"] < 2
    if too_small or job["samples_per_step"] % job.get("microbatch", 1) or not _streams_fit(job):
        return False
    try:
        check(case.schedule, case.shape)
    except ScheduleError:
        return False  # it hits a rank that the smaller job has not
    return is_promised(case.faults, case.shape)


def _streams_fit(job: dict[str, Any]) -> bool:
    """Whether each setting that lists one number for each data stream still has the right length."""
    overrides = job.get("overrides", {})
    streams = overrides.get("streams") or job.get("streams") or 8 * job["replicas"]
    lists = (overrides.get("stream_ends"), overrides.get("origin", {}).get("ledger"))
    return all(len(numbers) == streams for numbers in lists if numbers)


def _fewer(faults: tuple[AnyFault, ...]) -> Iterator[tuple[AnyFault, ...]]:
    half = len(faults) // 2
    if half > 1:
        yield from (faults[:half], faults[half:])
    for index in range(len(faults)):
        yield faults[:index] + faults[index + 1 :]


def _shorter(faults: tuple[AnyFault, ...]) -> Iterator[tuple[AnyFault, ...]]:
    for index, fault in enumerate(faults):
        for simpler in _shorter_one(fault):
            yield (*faults[:index], simpler, *faults[index + 1 :])


def _shorter_one(fault: AnyFault) -> Iterator[AnyFault]:
    """Yield variants of ``fault`` that are shorter, or begin at a whole second or one step earlier."""
    for name in LENGTHS:
        length = getattr(fault, name, None)
        for seconds in ROUND:
            if length is not None and seconds < length:
                yield msgspec.structs.replace(fault, **{name: seconds})
    if fault.at is not None and fault.at != round(fault.at):
        yield msgspec.structs.replace(fault, at=float(int(fault.at)))
    if fault.step:
        yield msgspec.structs.replace(fault, step=fault.step - 1)
