"""Writes the summary of a dry run, as lines and as JSON: what was real, the memory, and what went wrong."""

import re
from collections.abc import Collection, Iterator, Sequence
from functools import partial

import msgspec

from faultinject import AnyFault, kind_of
from faultinject.journals.run_log import read_folding
from faultinject.vocabulary.job import Notice
from ftruntime.protocol.redaction import masked_words
from ftruntime.stores import at_rest

from ..gpu.models import allowance_bytes, format_bytes, model_name
from ..gpu.timing.costs import costs_of
from ..gpu.timing.prediction import Prediction
from .faults import has_struck, missed_occasions
from .memory_fit import Fit, fullest_shared, mock_error, needed_bytes, usages_in
from .progress import OUTPUT
from .report import (
    EXTENDED,
    SURVEY_S,
    Finding,
    OpenedShards,
    RankFailure,
    RealPart,
    Report,
    Sizes,
    Stall,
    Substitute,
    Unfold,
    Usage,
    rank_name,
)
from .settings import DryRunSettings

MAX_FINDINGS = 10
MAX_PURPOSES = 8
SAVE_S = 30.0  # after SIGTERM, as Slurm and Kubernetes give by default
FILE = "rehearsal.json"
FORMAT = 1
LAUNCHER_ERROR = re.compile(r" ERROR \[fthsdp launcher\] (.*)")
PLACEHOLDER_MODEL = "the model at ranks without the script"
MAIN_SUBSTITUTES = {
    "GPUs": "GPU code (there is no C++ compiler for the mock)",
    "CUDA kernels": "CUDA kernels",
    "torch.compile": "compiled kernels",
    "CUDA graphs": "CUDA graphs",
    "NCCL": "NCCL",
    "FTAR": "the RDMA all-reduce",
    "RDMA": "RDMA",
    "gradients": "the values of large gradients",
    "dcp.save": "dcp.save",
    "folded ranks": "the ranks that --fold left out",
    "other GPUs of a host": "any GPU but a host's first",
    "sampler shares": "the other ranks' shares of the sampler",
    "batches of further shards": "the content of some batches (the loader is slow to build)",
}


def rank_counts(dry_run: DryRunSettings) -> dict[str, int]:
    """Count the ranks that ran the script, only the driver, or nothing."""
    folding = read_folding(dry_run.folder)
    drivers = dry_run.shape.replicas * len(folding.positions) if folding else dry_run.processes
    return {
        "script": dry_run.processes,
        "driver": drivers - dry_run.processes,
        "nothing": dry_run.shape.ranks - drivers,
    }


def ranks_line(dry_run: DryRunSettings) -> str:
    """Say what the job's ranks have really run."""
    script, driver, nothing = rank_counts(dry_run).values()
    if not (driver or nothing):
        return f"All {script:,} ranks ran your script." if script > 1 else "One rank ran your script."
    groups = [f"{script:,} rank{'s' * (script > 1)} ran your script"]
    groups += [f"{driver:,} ran the real protocol on a placeholder model"] if driver else []
    groups += [f"{nothing:,} were not started (--fold)"] if nothing else []
    return f"{'; '.join(groups)}."


def shard_lines(reports: Sequence[Report]) -> Iterator[str]:
    """Yield a line on the data shards that were opened, if the script has ``Sharded`` data."""
    surveys = [report for report in reports if isinstance(report, OpenedShards)]
    if not surveys:
        return
    firsts = {shard: first for each in surveys for shard, first in each.firsts.items()}
    line = f"data: the first batch of {len(firsts):,} of {surveys[0].shards:,} shards was read"
    if len(firsts) < surveys[0].shards:
        line += f", since each process stops at an error or after {SURVEY_S:g} s"
    yield f"{line}; WARNING: {alike}" if (alike := shards_alike(reports)) else line


def shards_alike(reports: Sequence[Report]) -> str:
    """Return the words for two data shards that have the same first batch, or ""."""
    firsts = {
        n: first for each in reports if isinstance(each, OpenedShards) for n, first in each.firsts.items()
    }
    lowest: dict[str, int] = {}
    for shard, first in sorted(firsts.items()):
        if first and lowest.setdefault(first, shard) != shard:
            return f"shards {lowest[first]} and {shard} begin alike, so they may share their rows"
    return ""


def figures(dry_run: DryRunSettings, reports: Sequence[Report]) -> Iterator[str]:
    """Yield the lines with the dry run's figures. Memory and operations count only processes that were not
    killed."""
    if dry_run.folded and reports:
        real = f"rank {', '.join(map(str, dry_run.real_ranks))}{' of each replica' * (dry_run.replicas > 1)}"
        nodes = f", on {dry_run.nodes} nodes" if dry_run.nodes else ""
        yield f"ranks: {dry_run.processes} of {dry_run.shape.ranks:,} ran your script ({real}){nodes}"
    if usages := usages_in(reports):
        yield from memory_figures(reports)
        computed = sum(usage.computed for usage in usages)
        skipped = sum(usage.skipped for usage in usages)
        meaning = " as too large (--compute-mib), so losses and saved weights are fake" if skipped else ""
        yield f"GPU operations: {computed:,} computed on the CPU, {skipped:,} skipped{meaning}"
    all_sizes = (report for report in reports if isinstance(report, Sizes))
    if sizes := max(all_sizes, key=lambda each: each.state_bytes, default=None):
        gradients = format_bytes(sizes.gradient_bytes)
        state = format_bytes(sizes.state_bytes)
        how = "one element stood for each large tensor" if sizes.is_tracked else "they were sent in full"
        yield f"a rank has {gradients} of gradients and {state} of state; {how}"


def memory_figures(reports: Sequence[Report]) -> Iterator[str]:
    """Yield the lines on the peak of memory, and on what it holds."""
    if usages := usages_in(reports):
        most = max(usages, key=lambda usage: usage.peak_bytes)
        peak = format_bytes(most.peak_bytes)
        capacity = format_bytes(most.capacity_bytes)
        yield f"peak allocated memory: {peak} of {capacity}, at {rank_name(most.rank)}"
        usual_bytes = max(usage.usual_bytes for usage in usages)
        if any(usage.disturbed_steps for usage in usages) and not (most.sharing or most.crashed):
            yield f"peak allocated memory outside faults and recoveries: {format_bytes(usual_bytes)}"
        reserved = format_bytes(_most_reserved(usages))
        allowance = format_bytes(allowance_bytes(most.communicators))
        yield f"peak reserved memory: {reserved}; allow {allowance} more for the CUDA context and NCCL"
        if purposes := list(most.peak_by_purpose.items()):
            if rest := sum(size for _, size in purposes[MAX_PURPOSES:]):
                purposes[MAX_PURPOSES:] = [("other", rest)]
            named = (f"{format_bytes(size)} {purpose}" for purpose, size in purposes)
            yield f"the peak holds: {', '.join(named)}"


def _most_reserved(usages: Sequence[Usage]) -> int:
    return max((size for usage in usages for size in usage.reserved_bytes.values()), default=0)


def real_parts(dry_run: DryRunSettings, reports: Sequence[Report]) -> list[str]:
    """Return the parts of the job that ran as they would on a cluster."""
    parts = ["the program", "its data loading", "torch's autograd and parallelism"]
    parts += ["the launcher", "the protocol", "the store"] if dry_run.replicas else []
    parts += ["the nodes"] if dry_run.has_nodes else []
    return parts + list(dict.fromkeys(report.part for report in reports if isinstance(report, RealPart)))


def substitutes(dry_run: DryRunSettings, reports: Sequence[Report]) -> list[Substitute]:
    """Return the components that were mocked, without duplicates, each with what ran in its place."""
    found = [Substitute("CUDA kernels", "computed on the CPU or skipped; their workspaces are not counted")]
    if dry_run.on_cpu:
        found = [Substitute("GPUs", "the script ran on CPU tensors, because there is no C++ compiler")]
    if dry_run.folded and dry_run.replicas:
        instead = (
            "a placeholder of 16 numbers, all-reduced on the CPU; "
            "in collectives, a rank that ran your script stood for them"
        )
        found.append(Substitute(PLACEHOLDER_MODEL, instead))
    if dry_run.folded and not dry_run.nodes:
        found.append(Substitute("folded ranks", "taken to need the memory and time of those that ran"))
    if (on_host := dry_run.ranks_on_host) > 1 and not any(rank % on_host for rank in dry_run.real_ranks):
        found.append(Substitute("other GPUs of a host", "not run, so cuda:0 passed; give --unfold 1"))
    if dry_run.nodes:
        found.append(Substitute("the rush to the store at a start", "placeholder ranks connected in batches"))
    if dry_run.replicas and dry_run.timeout_factor != 1:
        found.append(Substitute("timeouts", f"multiplied by {dry_run.timeout_factor:g}"))
    if not costs_of(model_name(dry_run.gpus)).checked:
        found.append(
            Substitute("this GPU's speed", "no published run has checked it, so the interval is wider")
        )
    found.append(Substitute("the time of data loading and other work on the host", "not counted"))
    found += [report for report in reports if isinstance(report, Substitute)]
    return list({(each.part, each.instead): each for each in found}.values())


def parts(dry_run: DryRunSettings, reports: Sequence[Report]) -> Iterator[str]:
    """Yield the summary lines that say which components ran for real and which were mocked."""
    if reports:
        yield f"real: {', '.join(real_parts(dry_run, reports))}"
        yield from (f"substituted: {each.part}: {each.instead}" for each in substitutes(dry_run, reports))


def untested(parts: Collection[str]) -> list[str]:
    """Return what a user calls those of the substituted ``parts`` that limit the guarantees most."""
    return [words for part, words in MAIN_SUBSTITUTES.items() if part in parts]


def substitutes_line(
    dry_run: DryRunSettings, reports: Sequence[Report], has_report: bool = True, more: Sequence[str] = ()
) -> str:
    """Return the one line that says what was not tested, with ``more`` of it. Without a report, it names
    every part."""
    parts = dict.fromkeys(each.part for each in substitutes(dry_run, reports))
    if not has_report:
        named = ", ".join(MAIN_SUBSTITUTES.get(part, part) for part in parts)
        return f"Not tested: {named}. Give --folder DIR for a report on what ran instead."
    speed = ["speed"] if dry_run.replicas else []
    return f"Not tested: {', '.join([*untested(parts), *more, *speed])}; more in the report."


def as_json(
    dry_run: DryRunSettings,
    reports: Sequence[Report],
    found: Sequence[str],
    status: int,
    step: Prediction | None,
    memory_fit: Fit,
    check: object = None,
    load: object = None,
) -> bytes:
    """Return the summary as a JSON document. ``found`` are the problems, and ``status`` is the exit code."""
    usages = usages_in(reports)
    most = max(usages, key=lambda usage: usage.peak_bytes, default=None)
    memory = most and {
        "allocated_bytes": most.peak_bytes,
        "reserved_bytes": _most_reserved(usages),
        "capacity_bytes": most.capacity_bytes,
        "allowance_bytes": allowance_bytes(most.communicators),
        "spare_bytes": memory_fit.spare_bytes,
        "rank": most.rank,
        "peak_by_purpose": most.peak_by_purpose,
    }
    content = {
        "format": FORMAT,
        "exit_status": status,
        "command": masked_words(dry_run.command),
        "gpus": dry_run.gpus,
        "answer": memory_fit.line,
        "fits": memory_fit.fits,
        "caveats": memory_fit.caveats,
        "problems": found,
        "ranks": rank_counts(dry_run),
        "check": check,
        "load": load,
        "memory": memory,
        "host_memory": memory_fit.host and memory_fit.host._asdict(),
        "step": step,
        "operations": {
            "computed": sum(usage.computed for usage in usages),
            "skipped": sum(usage.skipped for usage in usages),
        },
        "real": real_parts(dry_run, reports),
        "substituted": [msgspec.structs.asdict(each) for each in substitutes(dry_run, reports)],
    }
    return msgspec.json.format(msgspec.json.encode(content)) + b"\n"


def _leaves_time_to_save(fault: AnyFault) -> bool:
    return kind_of(fault) == "all_replicas_raise" or (isinstance(fault, Notice) and fault.seconds >= SAVE_S)


def problems(dry_run: DryRunSettings, reports: Sequence[Report], failed: bool) -> Iterator[str]:
    """Yield a line for each problem: findings, failures, and faults that never struck.

    Only the findings of the first rank that had any are listed, since the other ranks mostly repeat them.
    """
    stalls = [f"STALLED: {report.why}" for report in reports if isinstance(report, Stall)]
    yield from stalls
    for request in [report for report in reports if isinstance(report, Unfold)][:1]:
        yield f"the script must run at more ranks: give {' '.join(f'--unfold {n}' for n in request.ranks)}"
    if failed and EXTENDED in reports and not stalls:
        yield (
            "the job failed after the run had added steps beyond the script's last, which a schedule such as "
            "OneCycleLR refuses: if that is the error, train five more steps after the last fault"
        )
    findings = [report for report in reports if isinstance(report, Finding)]
    texts = list(dict.fromkeys(finding.text for finding in findings if finding.rank == findings[0].rank))
    yield from (f"{rank_name(findings[0].rank)}: {text}" for text in texts[:MAX_FINDINGS])
    if more := len(findings) - len(texts[:MAX_FINDINGS]):
        yield f"and {more} more findings, {f'in {OUTPUT}' if dry_run.replicas else 'printed above'}"
    shared = fullest_shared(dry_run, reports)
    if shared is not None and needed_bytes(dry_run, shared) > shared.capacity_bytes:
        yield f"the ranks that share a GPU do not fit into it: {shared.sharing}"
    limited = (u for u in usages_in(reports) if not (u.unlimited or u.refused_bytes or u.sharing))
    most = max(limited, key=partial(needed_bytes, dry_run), default=None)
    if most and needed_bytes(dry_run, most) > most.capacity_bytes:
        yield (
            f"{rank_name(most.rank)} allocates {format_bytes(most.peak_bytes)}, which leaves less than the "
            f"{format_bytes(allowance_bytes(most.communicators))} that the CUDA context and NCCL need"
        )
    if failed:
        first = next((report for report in reports if isinstance(report, RankFailure)), None)
        if error := mock_error(reports):
            yield f"not tested, because of fthsdp's mock GPU and not the program: {error}"
        elif first is not None and not dry_run.faults:  # with faults, the launcher names the lasting error
            yield f"{rank_name(first.rank)} failed: {first.text}"
        elif (dry_run.folder / OUTPUT).exists():
            yield from LAUNCHER_ERROR.findall((dry_run.folder / OUTPUT).read_text(errors="replace"))[-1:]
        return
    if dry_run.faults and all(map(_leaves_time_to_save, dry_run.faults)):
        head = at_rest.remains(dry_run.folder / "store").view.head
        if head is not None and head.rollback is not None:
            yield f"step {head.rollback.from_step} was lost, although the replicas had time to save it"
    excused = missed_occasions(dry_run.folder, dry_run.faults)
    for index, fault in enumerate(dry_run.faults):
        if not has_struck(dry_run.folder, index) and index not in excused:
            yield f"faults[{index}] ({kind_of(fault)}) was not injected: train longer, or move it earlier"
