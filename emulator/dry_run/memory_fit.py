"""Judges from the ranks' reports whether a program fits into its GPUs, and says what that answer covers."""

import dataclasses
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ..gpu.models import MODELS, allowance_bytes, format_bytes
from .host_fit import HostFit, host_fit, on_hosts
from .planning import Caveat
from .report import Blame, Optimizing, Report, Stopped, Usage, rank_name
from .settings import DryRunSettings

LONGEST_RUN_STEPS = 1_000_000  # of a job whose end is not known
MEASURED_STEPS = 3  # from the step that ran out of memory
ROUNDING = 0.02  # Blocks split otherwise without a limit, so that run counts even with a slightly lower peak.
NAMED_PURPOSES = 3
WHOLE_PROGRAM = "this covers the program to its end"


class Fit(NamedTuple):
    """Holds whether the program fits into its GPUs, the bytes to spare, and the summary's first line.

    fits:     None if the dry run cannot tell
    warnings: what the answer covers, and the reasons why the real run may need more
    need:     how much of a GPU's memory a program that fits takes, as "1.31 GiB of 79.00 GiB"
    problem:  why it does not fit, if the program has not failed of that
    subject:  the memory of which the verdict speaks
    """

    fits: bool | None
    spare_bytes: int | None
    verdict: str
    warnings: tuple[Caveat, ...] = ()
    need: str = ""
    host: HostFit | None = None
    problem: str = ""
    subject: str = "GPU memory"

    @property
    def caveats(self) -> list[str]:
        return [warning.text for warning in self.warnings]

    @property
    def doubts(self) -> list[str]:
        """The ``caveats`` that limit the answer."""
        return [caveat for caveat in self.caveats if caveat != WHOLE_PROGRAM]

    @property
    def line(self) -> str:
        return "; ".join((self.verdict, *self.caveats))


class Leak(NamedTuple):
    """Growing memory that fills a GPU or a host at ``step``, and the ``words`` that say so."""

    step: int
    words: str


def usages_in(reports: Sequence[Report]) -> list[Usage]:
    return [report for report in reports if isinstance(report, Usage)]


def mock_error(reports: Sequence[Report]) -> str:
    """Return the failure or the missing feature of the mock that has ended the program, or ""."""
    return next(
        (each.mock_error for each in usages_in(reports) if each.mock_error and not each.unlimited), ""
    )


def has_idle_optimizer(reports: Sequence[Report]) -> bool:
    """Return whether the program has made an optimizer, and has trained no step."""
    return Optimizing(False) in reports and Optimizing(True) not in reports


def is_failure_of_short_run(reports: Sequence[Report]) -> bool:
    """Return whether the program has failed only after a loop that ``--steps`` has ended, and in a way that
    the missing steps may explain."""
    usages = usages_in(reports)
    blames = {usage.blame for usage in usages if usage.peak_bytes}  # a launcher only repeats them
    has_left = any(usage.covered for usage in usages)
    is_refused = any(usage.refused_bytes for usage in usages)
    return has_left and Blame.SHORT_RUN in blames and Blame.PROGRAM not in blames and not is_refused


def leaks(dry_run: DryRunSettings, reports: Sequence[Report]) -> Iterator[Leak]:
    """Yield the growth that would end a job which ``--steps`` has cut short."""
    usages = usages_in(reports)
    if not (cut := [usage for usage in usages if usage.covered]):
        return
    last_step, steps = cut[0].last_step, max(usage.steps for usage in cut)
    end = f"of {last_step:,}" if last_step else "(if the job ends sooner, leave --steps out)"
    rooms = [("a GPU", u.capacity_bytes - needed_bytes(dry_run, u), u.growth_bytes) for u in cut]
    if host := host_fit(dry_run, reports):
        growth = max(sum(use.growth_bytes for use in uses) for uses in on_hosts(dry_run, reports))
        rooms.append(("a host", host.capacity_bytes - host.needed_bytes, growth))
    for name, spare_bytes, growth in rooms:
        step = steps + spare_bytes // max(1, growth) + 1
        if growth and spare_bytes >= 0 and step <= (last_step or LONGEST_RUN_STEPS):
            grows = f"memory grows by {format_bytes(growth)} a step"
            yield Leak(step, f"{grows}, and fills {name} at about step {step:,} {end}")


def without_growth(report: Report) -> Report:
    """Return ``report`` without the growth that it has seen, which a longer run has measured better."""
    if not isinstance(report, Usage):
        return report
    return replace(report, growth_bytes=0, host=report.host and replace(report.host, growth_bytes=0))


def without_limit(dry_run: DryRunSettings, reports: Sequence[Report]) -> DryRunSettings | None:
    """Return the settings that measure what a failed program needs, or None if it did not run out of memory.

    Only a run shows whether a program catches the error, as it may to find its batch size. So the first run
    raises every error, and this second one raises all but the fatal one.
    """
    if not (refused := [usage for usage in usages_in(reports) if usage.refused_bytes]):
        return None
    return dataclasses.replace(
        dry_run,
        replicas=0,
        faults=(),
        steps=dry_run.steps or refused[0].steps + MEASURED_STEPS,
        memory_errors=refused[0].memory_errors - 1,
    )


def needed_bytes(dry_run: DryRunSettings, usage: Usage) -> int:
    allowance = 0 if dry_run.memory_bytes else allowance_bytes(usage.communicators)  # as --memory-gib says
    return max(usage.peak_bytes, usage.refused_bytes) + allowance


def fullest_shared(dry_run: DryRunSettings, reports: Sequence[Report]) -> Usage | None:
    shared = (usage for usage in usages_in(reports) if usage.sharing)
    return max(shared, key=lambda usage: needed_bytes(dry_run, usage), default=None)


def judge(dry_run: DryRunSettings, reports: Sequence[Report], failed: bool, trained: bool) -> Fit:
    """Judge the GPUs and the hosts. ``trained`` says that the peak includes the state of an optimizer."""
    host = host_fit(dry_run, reports)
    fit = _judge_gpus(dry_run, reports, failed, trained)
    if fit.fits is not False and host is not None and not host.fits:
        verdict = host.verdict + (f"; a GPU needs {fit.need}" if fit.need else "")
        problem = "the job runs out of host memory"
        fit = Fit(False, None, verdict, fit.warnings, problem=problem, subject="host memory")
    elif fit.fits and (leak := min(leaks(dry_run, reports), default=None)):
        verdict = f"DOES NOT FIT: {leak.words}; until now a GPU needs {fit.need}"
        problem = "the script keeps tensors of each step: detach what it logs, or call .item() on it"
        others = tuple(warning for warning in fit.warnings if warning.code != "growth")
        fit = Fit(False, None, verdict, others, problem=problem, subject="memory")
    elif fit.fits and has_idle_optimizer(reports):
        fit = _unknown(f"it trained no step, and took {fit.need} without one")
    elif fit.fits is None and failed and Stopped() in reports and not mock_error(reports):
        why = "a signal such as SIGTERM stopped the dry run before its end"
        return _unknown(f"{why}; run it again, with more time or fewer steps")
    shared = fullest_shared(dry_run, reports)
    if shared is not None and needed_bytes(dry_run, shared) <= shared.capacity_bytes:  # else a problem
        fit = fit._replace(warnings=(Caveat("shared_gpu", shared.sharing), *fit.warnings))
    return fit._replace(host=host)


def _unknown(why: str) -> Fit:
    return Fit(None, None, f"NOT KNOWN whether it fits: {why}")


def _judge_gpus(dry_run: DryRunSettings, reports: Sequence[Report], failed: bool, trained: bool) -> Fit:
    if failed and (error := mock_error(reports)):
        return _unknown(f"not tested, because of fthsdp's mock GPU: {error}")
    usages = [usage for usage in usages_in(reports) if usage.peak_bytes or usage.refused_bytes]
    if not usages:
        return _unknown("no process that ended by itself has used a GPU")
    most = max(usages, key=lambda usage: needed_bytes(dry_run, usage) * (1 + ROUNDING * usage.unlimited))
    spare_bytes = most.capacity_bytes - needed_bytes(dry_run, most)
    taken = f"{format_bytes(needed_bytes(dry_run, most))} of {format_bytes(most.capacity_bytes)}"
    refused = any(usage.refused_bytes for usage in usages)
    if refused and not failed:
        return _unknown(f"it caught an out-of-memory error at {taken}, and trained no step after it")
    caveats = list(_caveats(usages, most, spare_bytes))
    if refused or spare_bytes < 0:
        need = f"{taken}, {_contents(most, spare_bytes)}"
        same_run = (each for each in usages_in(reports) if each.unlimited == most.unlimited)
        if most.refused_bytes or any(each.crashed for each in same_run):
            return Fit(False, None, f"DOES NOT FIT: it needs at least {need}")
        verdict = f"DOES NOT FIT: it needs {need}; {_larger_gpus(most)}"
        return Fit(False, min(spare_bytes, 0) or None, verdict, tuple(caveats))
    if failed:
        verdict = f"the program failed, and took {taken} until then"
        if any(usage.crashed and usage.covered for usage in usages):
            verdict += "; if the code after the loop needs the steps that were cut, leave --steps out"
        return _unknown(verdict)
    if not trained:
        caveats.append(Caveat("coverage", "no optimizer has stepped twice, and training may need more"))
    if errors := max(usage.memory_errors for usage in usages):
        caught = f"the program caught {errors} out-of-memory error{'s' * (errors > 1)}, and trained on"
        caveats.append(Caveat("caught_oom", caught))
    elif any(usage.retries for usage in usages):
        emptied = "the allocator has had to empty its cache, so fragmentation may take what is to spare"
        caveats.append(Caveat("fragmentation", emptied))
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


def _caveats(usages: Sequence[Usage], most: Usage, spare_bytes: int) -> Iterator[Caveat]:
    with_errors = (usage for usage in usages if usage.late_error)
    late = min(with_errors, key=lambda usage: usage.blame is Blame.OTHER_RANK, default=None)
    if late is None:
        yield Caveat("coverage", most.covered or WHOLE_PROGRAM)
    else:
        why = f"at {rank_name(late.rank)}, perhaps only because the loop was cut short"
        yield Caveat("coverage", f"{late.covered}, which ended {why}, with {late.late_error}")
    growth = max(usage.growth_bytes for usage in usages)
    if growth * LONGEST_RUN_STEPS > (spare_bytes if spare_bytes > 0 else most.capacity_bytes):
        full = f", and fills the GPU at about step {most.steps + spare_bytes // growth + 1:,}"
        yield Caveat("growth", f"memory grows by {format_bytes(growth)} a step{full * (spare_bytes > 0)}")
    if any(usage.shapes_differ for usage in usages):
        yield Caveat("shapes", "shapes differ between steps, so a longer batch may need more")
