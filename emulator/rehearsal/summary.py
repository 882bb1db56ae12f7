"""Writes the lines that end a rehearsal: which ranks were real, what the GPUs held, and what went wrong."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from conformance.journals.run_log import read_folding
from faultinject import kind_of

from ..gpu.models import format_bytes
from .faults import struck_file, victims
from .report import Failure, Finding, Report, Sizes, Usage
from .settings import Rehearsal

MAX_FINDINGS = 10


def figures(rehearsal: Rehearsal, reports: Sequence[Report]) -> Iterator[str]:
    """Yield the lines with the rehearsal's figures. Memory and operations count only processes that were not
    killed."""
    if rehearsal.folded and reports:
        real = ", ".join(map(str, rehearsal.real_ranks))
        yield f"ranks: {rehearsal.processes} of {rehearsal.shape.ranks:,} had a process (position {real})"
        if folding := read_folding(rehearsal.folder):
            others = rehearsal.shape.ranks - rehearsal.processes
            classes = rehearsal.shape.replicas * len(folding.positions) - rehearsal.processes
            yield f"the other {others:,} ran only the protocol, folded into {classes:,} state machines"
    if usages := [report for report in reports if isinstance(report, Usage)]:
        most = max(usages, key=lambda usage: usage.peak_bytes)
        peak = format_bytes(most.peak_bytes)
        capacity = format_bytes(most.capacity_bytes)
        yield f"GPU memory: at most {peak} of {capacity} allocated, at rank {most.rank}"
        computed = sum(usage.computed for usage in usages)
        skipped = sum(usage.skipped for usage in usages)
        meaning = ", so losses and saved weights are placeholders (--compute-mib)" if skipped else ""
        yield f"operations: {computed:,} computed, {skipped:,} skipped{meaning}"
    if sizes := largest_sizes(reports):
        gradients = format_bytes(sizes.gradient_bytes)
        state = format_bytes(sizes.state_bytes)
        how = "in miniature" if sizes.miniature else "whole"
        yield f"a rank has {gradients} of gradients and {state} of state; they travelled {how}"
        yield f"a step's matrix products need {sizes.step_s:.2g} s at the GPU's peak rate"


def largest_sizes(reports: Sequence[Report]) -> Sizes | None:
    sizes = (report for report in reports if isinstance(report, Sizes))
    return max(sizes, key=lambda found: found.state_bytes, default=None)


def problems(rehearsal: Rehearsal, reports: Sequence[Report], failed: bool) -> Iterator[str]:
    """Yield a line for each problem: findings, failures, and faults that never struck.

    Only the findings of the first rank that had any are listed, since the other ranks mostly repeat them.
    """
    findings = [report for report in reports if isinstance(report, Finding)]
    texts = list(dict.fromkeys(finding.text for finding in findings if finding.rank == findings[0].rank))
    yield from (f"rank {findings[0].rank}: {text}" for text in texts[:MAX_FINDINGS])
    if more := len(findings) - len(texts[:MAX_FINDINGS]):
        yield f"and {more} more findings, printed above"
    if failed:
        first = next((report for report in reports if isinstance(report, Failure)), None)
        if first is not None and not rehearsal.faults:  # with faults, the launcher names the lasting error
            yield f"rank {first.rank} failed: {first.text}"
        return
    for index, fault in enumerate(rehearsal.faults):
        replicas = (None, *victims(fault, rehearsal.shape))
        if not any(struck_file(rehearsal.folder, index, r).exists() for r in replicas):
            yield f"faults[{index}] ({kind_of(fault)}) never struck: train more steps, or change its onset"
