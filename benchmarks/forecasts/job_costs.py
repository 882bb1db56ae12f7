"""Calculates what three jobs pay for fthsdp, and writes the first table of docs/results.md and job_costs.md.

    python -m benchmarks.forecasts.job_costs

It measures nothing. Its inputs are the job files, the figures on other benchmarks' pages, and the formulas
and emulated failures of ``fthsdp validate``. So run it again after one of those has changed.
"""

import re
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple

from benchmarks.pages import markdown, write_measured
from emulator.forecast._failure_kinds import struck_jobs
from emulator.forecast.answer import _kind_results, _KindResult
from emulator.forecast.emulated import away_seconds, mtbf_seconds
from emulator.forecast.job import GIB, PlannedJob, changed
from emulator.forecast.job_file import read_job
from emulator.forecast.record import duration_text
from emulator.forecast.seed import run_seed
from emulator.forecast.sizes import exposed_seconds, ftar_seconds, gpu_bytes, initial_weights_seconds, sizes

ROOT = Path(__file__).resolve().parents[2]
GPU_STEP, REAL_BYTES = "benchmarks/comparison/gpu_step.md", "benchmarks/comparison/real_bytes.md"
MEASURED_TENSORS, MEASURED_STATE_BYTES = 288, 600e6  # on those two pages
CRASH = "a crash"
# Each group's kinds of failure. All others make up a last group.
GROUPS = {
    "crashes": (CRASH,),
    "lost or rebooted hosts": ("a lost host", "a reboot"),
    "hangs and freezes": ("a hang", "a paused process", "two hangs in a row"),
}


class Example(NamedTuple):
    heading: str
    file: str
    replicas: int
    tensors: int  # trained ones

    @property
    def job(self) -> PlannedJob:
        return changed(read_job(ROOT / "examples/jobs" / self.file), "layout.replicas", self.replicas)


EXAMPLES = (
    Example("8B on 64 GPUs", "one-replica.yaml", 2, 291),
    Example("70B on 1,024", "one-thousand.yaml", 4, 723),
    Example("2T on 98,304", "paper-98k.yaml", 12, 864),
)


def figure(page: str, row: str, column: int) -> float:
    """Return the first number in a column of the one row of ``page`` that begins with the cells ``row``."""
    (line,) = (
        line for line in (ROOT / page).read_text("utf-8").splitlines() if line.startswith(f"| {row} |")
    )
    found = re.search(r"([\d.]+)( ms)?", line.split("|")[1 + column])
    assert found, line
    return float(found[1]) / (1000 if found[2] else 1)


def step_cost_seconds(row: str) -> float:
    return figure(GPU_STEP, row, 2) / 1000


def commit_seconds(example: Example) -> float:
    """Return the fixed cost of a step. The part that one replica also pays grows with the tensors."""
    alone_s = step_cost_seconds("DDP with one replica")
    return step_cost_seconds("DDP with two replicas") + alone_s * (example.tensors / MEASURED_TENSORS - 1)


def distant_store_seconds() -> float:
    return step_cost_seconds("DDP with a store 30 ms away") - step_cost_seconds("DDP with one replica")


def start_seconds(job: PlannedJob) -> float:
    """Return how much longer than in a plain loop a first start and a resume take, for a rank's state."""
    rows = ("600 MB | first start", "600 MB | resume")
    more_s = sum(figure(REAL_BYTES, row, 2) - figure(REAL_BYTES, row, 3) for row in rows)
    return more_s * sizes(job).state / MEASURED_STATE_BYTES


def extra_memory_share(job: PlannedJob) -> float:
    """Return the share of a GPU's memory that the job needs beyond the same shards in a single replica."""
    alone = changed(changed(job, "cluster.gpus", job.ranks_per_replica), "layout.replicas", 1)
    return (gpu_bytes(job) - gpu_bytes(alone)) / (job.cluster.hbm_gib * GIB)


@cache
def failures(example: Example) -> list[_KindResult]:
    """Emulate each kind of failure in its worst form. An emulated crash stalls nobody, so it gets the
    simulator's bound."""
    kinds = _kind_results(example.job, [run_seed(struck, 0) for struck in struck_jobs(example.job)])
    bound_s = figure("docs/guarantees.md", "a rank is killed", 1)
    return [
        _KindResult(
            CRASH, kind.share, kind.expected, max(bound_s, kind.stall_seconds), kind.cost_seconds + bound_s
        )
        if kind.name == CRASH
        else kind
        for kind in kinds
    ]


def failures_cell(example: Example, is_counted: Callable[[str], bool]) -> str:
    """Format the share of the time that some kinds of failure cost, and the longest stall of a single one."""
    kinds = [kind for kind in failures(example) if is_counted(kind.name)]
    share = sum(kind.expected * kind.cost_seconds for kind in kinds) / (86_400 * example.job.plan.days)
    return f"{percent(share)} ({max(kind.stall_seconds for kind in kinds if kind.share):.0f} s)"


def percent(share: float) -> str:
    if share < 1e-5:
        return "<0.001%"
    return f"{share:.{1 if share >= 0.00995 else 2 if share >= 0.000095 else 3}%}"


def shares(example: Example) -> dict[str, str]:
    job = example.job
    step_s = job.model.step_seconds
    halved = changed(job, "runtime.wire_dtype", "bfloat16")
    grouped = {name for names in GROUPS.values() for name in names}
    reads = initial_weights_seconds(job) / example.replicas / mtbf_seconds(job)
    return {
        "time: each step's commit": percent(commit_seconds(example) / step_s),
        "more, with the store 30 ms away": percent(distant_store_seconds() / step_s),
        "the wait for FTAR": percent(exposed_seconds(job) / step_s),
        "or for `nccl`, the [fallback](gpus.md#collective-libraries)": percent(ftar_seconds(job) / step_s),
        "or for `nccl` with `wire_dtype: bfloat16`": percent(ftar_seconds(halved) / step_s),
        **{group: failures_cell(example, names.__contains__) for group, names in GROUPS.items()},
        "slow GPUs, bad links and NaNs": failures_cell(example, lambda name: name not in grouped),
        "starts, and reads at restarts": percent(start_seconds(job) / (86_400 * job.plan.days) + reads),
        "GPU memory above plain FSDP2": percent(extra_memory_share(job)),
        "if gradients outweigh activations": percent(
            extra_memory_share(changed(job, "model.activations_gib", 0))
        ),
    }


def inputs(example: Example) -> dict[str, str]:
    job = example.job
    return {
        "job file": f"[`{example.file}`](../../examples/jobs/{example.file})",
        "replicas, and buildings": f"{example.replicas}, {job.buildings}",
        "step, s": f"{job.model.step_seconds:g}",
        "trained tensors": str(example.tensors),
        "a GPU's gradients, GB": f"{sizes(job).gradients / 1e9:.2f}",
        "its activations, GiB": f"{job.model.activations_gib:g}",
        "a failure every": duration_text(mtbf_seconds(job)),
        "restart, s": f"{away_seconds(job):.0f}",
        "commit, ms": f"{1000 * commit_seconds(example):.0f}",
        "all-reduce, ms": f"{1000 * ftar_seconds(job):.0f}",
    }


def each_failure(example: Example) -> dict[str, str]:
    return {
        f"{kind.name}, {kind.share:.1%}": f"{kind.stall_seconds:.0f}, {kind.cost_seconds:.0f}"
        for kind in failures(example)
        if kind.share
    }


def table(corner: str, column_of: Callable[[Example], dict[str, str]]) -> str:
    columns = [column_of(example) for example in EXAMPLES]
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    return markdown([corner, *(example.heading for example in EXAMPLES)], rows)


def main() -> None:
    own = Path(__file__).with_suffix(".md")
    for page, marker, text in (
        (own, "inputs", table("", inputs)),
        (own, "failures", table("failure, and its share of all", each_failure)),
        (ROOT / "docs/results.md", "From job_costs.py", table("calculated share", shares)),
    ):
        print(text, end="\n\n")
        write_measured(page, text, marker)


if __name__ == "__main__":
    main()
