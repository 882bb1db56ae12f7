"""Judges from the ranks' reports whether a program fits into its GPUs, and says what that answer covers."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..gpu.models import MODELS, allowance_bytes, format_bytes
from .report import Report, Usage
from .settings import Rehearsal

LONGEST_RUN_STEPS = 1_000_000  # Growth that does not fill the GPU in so many steps is not mentioned.
MEASURED_STEPS = 3  # from the step that ran out of memory
ROUNDING = 0.02  # Blocks split otherwise without a limit, so that run counts even with a slightly lower peak.
NAMED_PURPOSES = 3
WHOLE_PROGRAM = "this covers the program to its end"


class Fit(NamedTuple):
    """Holds whether the program fits into its GPUs, the bytes to spare, and the summary's first line.

    fits:     None if the rehearsal cannot tell
    caveats:  what the answer covers, and the reasons why the real run may need more
    need:     how much of a GPU's memory a program that fits takes, as "1.31 GiB of 79.00 GiB"
    """

    fits: bool | None
    spare_bytes: int | None
    verdict: str
    caveats: tuple[str, ...] = ()
    need: str = ""

    @property
    def doubts(self) -> list[str]:
        """The ``caveats`` that limit the answer."""
        return [caveat for caveat in self.caveats if caveat != WHOLE_PROGRAM]

    @property
    def line(self) -> str:
        return "; ".join((self.verdict, *self.caveats))


def usages_in(reports: Sequence[Report]) -> list[Usage]:
    return [report for report in reports if isinstance(report, Usage)]


def mock_error(reports: Sequence[Report]) -> str:
    """Return the failure or the missing feature of the mock that has ended the program, or ""."""
    return next(
        (each.mock_error for each in usages_in(reports) if each.mock_error and not each.unlimited), ""
    )


def without_limit(rehearsal: Rehearsal, reports: Sequence[Report]) -> Rehearsal | None:
    """Return the settings that measure what a failed program needs, or None if it did not run out of memory.

    Only a run shows whether a program catches the error, as it may to find its batch size. So the first run
    raises every error, and this second one raises all but the fatal one.
    """
    if not (refused := [usage for usage in usages_in(reports) if usage.refused_bytes]):
        return None
    return dataclasses.replace(
        rehearsal,
        replicas=0,
        faults=(),
        steps=rehearsal.steps or refused[0].steps + MEASURED_STEPS,
        memory_errors=refused[0].memory_errors - 1,
    )


def needed_bytes(rehearsal: Rehearsal, usage: Usage) -> int:
    allowance = 0 if rehearsal.memory_bytes else allowance_bytes(usage.communicators)  # as --memory-gib says
    return max(usage.peak_bytes, usage.refused_bytes) + allowance


def judge(rehearsal: Rehearsal, reports: Sequence[Report], failed: bool, trained: bool) -> Fit:
    """Judge each rank's memory. ``trained`` says that the peak includes the state of an optimizer."""
    if failed and (error := mock_error(reports)):
        return Fit(
            None, None, f"NOT KNOWN whether it fits: not tested, because of fthsdp's mock GPU: {error}"
        )
    usages = [usage for usage in usages_in(reports) if usage.peak_bytes or usage.refused_bytes]
    if not usages:
        return Fit(None, None, "NOT KNOWN whether it fits: no process that ended by itself has used a GPU")
    most = max(usages, key=lambda usage: needed_bytes(rehearsal, usage) * (1 + ROUNDING * usage.unlimited))
    spare_bytes = most.capacity_bytes - needed_bytes(rehearsal, most)
    taken = f"{format_bytes(needed_bytes(rehearsal, most))} of {format_bytes(most.capacity_bytes)}"
    refused = any(usage.refused_bytes for usage in usages)
    if refused and not failed:
        caught = f"it caught an out-of-memory error at {taken}, and trained no step after it"
        return Fit(None, None, f"NOT KNOWN whether it fits: {caught}")
    caveats = list(_caveats(usages, most, spare_bytes))
    if refused or spare_bytes < 0:
        if most.refused_bytes or any(
            each.crashed for each in usages_in(reports) if each.unlimited == most.unlimited
        ):
            return Fit(
                False, None, f"DOES NOT FIT: it needs at least {taken}, {_contents(most, spare_bytes)}"
            )
        verdict = f"DOES NOT FIT: it needs {taken}, {_contents(most, spare_bytes)}; {_larger_gpus(most)}"
        return Fit(False, min(spare_bytes, 0) or None, verdict, tuple(caveats))
    if failed:
        return Fit(None, None, f"NOT KNOWN whether it fits: the program failed, and took {taken} until then")
    if not trained:
        caveats.append("no optimizer has stepped twice, and training may need more")
    if errors := max(usage.memory_errors for usage in usages):
        caveats.append(f"the program caught {errors} out-of-memory error{'s' * (errors > 1)}, and trained on")
    elif any(usage.retries for usage in usages):
        caveats.append("the allocator has had to empty its cache, so fragmentation may take what is to spare")
    verdict = f"FITS: it needs {taken}, with {format_bytes(spare_bytes)} to spare"
    return Fit(True, spare_bytes, verdict, tuple(caveats), taken)


def _contents(usage: Usage, spare_bytes: int) -> str:
    if spare_bytes >= 0:
        return "and fragmentation takes the rest (try PYTORCH_ALLOC_CONF=expandable_segments:True)"
    largest = list(usage.peak_by_purpose.items())[:NAMED_PURPOSES]
    return f"with {', '.join(f'{format_bytes(size)} {name}' for name, size in largest) or 'its first tensor'}"


def _larger_gpus(usage: Usage) -> str:
    """Name the GPUs that hold all that was reserved, and those that hold only what was allocated."""
    surely, perhaps = [], []
    for name, model in sorted(MODELS.items(), key=lambda item: item[1].memory_bytes):
        room_bytes = model.memory_bytes - allowance_bytes(usage.communicators)
        if room_bytes >= max(usage.reserved_bytes.values()):
            surely.append(name)
        elif room_bytes >= usage.peak_bytes and model.memory_bytes > usage.capacity_bytes:
            perhaps.append(name)
    if not (surely or perhaps):
        return "no GPU holds that, so shard the model or lower the batch size"
    doubtful = [f"{', '.join(perhaps)} (if fragmentation allows)"] if perhaps else []
    return f"GPUs with that much memory: {', and '.join(filter(None, [', '.join(surely), *doubtful]))}"


def _caveats(usages: Sequence[Usage], most: Usage, spare_bytes: int) -> Iterator[str]:
    yield most.covered or WHOLE_PROGRAM
    growth = max(usage.growth_bytes for usage in usages)
    if growth * LONGEST_RUN_STEPS > (spare_bytes if spare_bytes > 0 else most.capacity_bytes):
        full = f", and fills the GPU at about step {most.steps + spare_bytes // growth + 1:,}"
        yield f"memory grows by {format_bytes(growth)} a step{full if spare_bytes > 0 else ''}"
    if any(usage.shapes_differ for usage in usages):
        yield "shapes differ between steps, so a longer batch may need more"
