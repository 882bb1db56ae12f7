"""Emulated: restarting against shrinking at rising failure rates, and how far the report's model is off.

python benchmarks/forecasts/gpu_loss.py [--hours 3] [--job examples/jobs/paper-98k.yaml]

Prints the tables of gpu_loss.md, a row at a time. Exit status 1 if a run violates an invariant.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from msgspec.structs import replace

from emulator.forecast.capacity import spares_needed
from emulator.forecast.emulated import moved
from emulator.forecast.gpu_loss import RATES, Model, Policy, at_rate, estimate, failures_until, policies
from emulator.forecast.job import PlannedJob, changed
from emulator.forecast.job_file import read_job
from emulator.virtual.results.run_folder import RunDir
from emulator.virtual.runs.progress import Progress
from emulator.virtual.runs.run import run
from faultinject.spares import Interruption
from ftruntime.protocol.errors import ConfigError

PAPER = Path(__file__).parents[2] / "examples/jobs/paper-98k.yaml"
EMULATED_RATES = (1.0, 2.0, 4.0)
UNLIMITED = Policy(unlimited_spares=True)
MODELLED_S = 14 * 86_400.0


def failures(job: PlannedJob, policy: Policy, seconds: float) -> list[Interruption]:
    """Without shrinking, the first spares go replica by replica: spread evenly, they would complete none."""
    found = failures_until(job, seconds)
    return found if policy.domain_gpus else sorted(found, key=lambda f: (f[0].at, f[0].target().replica or 0))


def emulated(job: PlannedJob, policy: Policy, spares: int, hours: float) -> tuple[float, float]:
    """Effective training time, and the share of time that all replicas stalled."""
    settings = policy.settings(changed(job, "run.hours", 2 * hours), spares)
    settings = replace(settings, max_virtual_hours=hours)
    faults = (tuple(moved(f) for f in each) for each in failures(job, policy, 3600 * hours))
    with tempfile.TemporaryDirectory() as scratch:
        outcome = run(
            settings, faults, RunDir.create(Path(scratch) / "run", settings), Progress(0, quiet=True)
        )
    if outcome.interrupted:
        raise KeyboardInterrupt
    if outcome.offending or outcome.error:
        sys.exit(f"{policy.name}: {outcome.error or outcome.offending}")
    found = outcome.summary
    return found["effective_training_time"], sum(found["stall_seconds"].values()) / found["virtual_seconds"]


def modelled(
    job: PlannedJob, policy: Policy, spares: int, seconds: float, grow_gain: float | None = None
) -> float:
    settings = replace(policy.settings(job, spares), grow_gain=grow_gain)
    return Model(job, settings).trained_share(failures(job, policy, seconds), 0.0, seconds)


def row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def heading(title: str, *columns: str) -> None:
    print(f"\n## {title}\n")
    row(*columns)
    print("|---" * len(columns) + "|")


def emulated_table(job: PlannedJob, spares: int, hours: float) -> float:
    """Print the table of emulated runs. Return the share of time that stalls take at the job's own failure
    rate."""
    title = (
        f"Emulated for {hours:g} hours with {spares} spare hosts; in brackets, the model of the same failures"
    )
    heading(title, "% of the time that trains", *(f"{rate:g} x failures" for rate in EMULATED_RATES))
    stalled: dict[float, float] = {}  # with unlimited spares: all that the model takes from emulated runs
    errors = []
    for policy in (UNLIMITED, Policy(), *policies(job)):
        cells = []
        for rate in EMULATED_RATES:
            failing = at_rate(job, rate)
            effective, stalls = emulated(failing, policy, spares, hours)
            model = modelled(failing, policy, spares, 3600 * hours) * (1 - stalled.setdefault(rate, stalls))
            errors.append(100 * abs(model - effective))
            cells.append(f"{100 * effective:.1f} ({100 * model:.1f})")
        row(policy.name, *cells)
    print(
        f"\nThe model is off by {sum(errors) / len(errors):.1f} points on average, {max(errors):.1f} at most."
    )
    return sum(stalled.values()) / sum(stalled)


def report_table(job: PlannedJob, stalled: float) -> None:
    found = estimate(job, stalled)
    heading("Modelled as in the report", "% of the time that trains", *(f"{rate:g} x" for rate in RATES))
    for curve in found.curves if found else ():
        row(curve.name, *(f"{100 * share:.1f}" for share in curve.effective))


def variants_table(job: PlannedJob, stalled: float) -> None:
    """Print how the gain of shrinking changes with the job's settings."""
    compared = [UNLIMITED, Policy(), *(p for p in policies(job) if p.domain_gpus == 64)]
    heading("Modelled for 14 days without spares, at the job's failure rate", "", *(p.name for p in compared))
    for name, variant, grow_gain in (
        ("as in the job file", job, None),
        ("growing at every gain", job, 0.0),
        ("64 microbatches", changed(job, "runtime.microbatches", 64), None),
        ("constant batch", changed(job, "runtime.batch", "constant"), None),
        ("repairs of 1 hour", changed(job, "failures.repair_hours", 1.0), None),
        ("repairs of 3 minutes", changed(job, "failures.repair_hours", 0.05), None),
    ):
        shares = (modelled(variant, policy, 0, MODELLED_S, grow_gain) * (1 - stalled) for policy in compared)
        row(name, *(f"{100 * share:.1f}" for share in shares))


def main() -> None:
    """Print the three tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", type=Path, default=PAPER)
    parser.add_argument("--hours", type=float, default=3.0, help="virtual time of each emulated run")
    args = parser.parse_args()
    try:
        job = read_job(args.job)
        spares = spares_needed(job) if job.layout.spare_hosts is None else job.layout.spare_hosts
        stalled = emulated_table(job, spares, args.hours)
    except ConfigError as error:
        parser.error(str(error))
    report_table(job, stalled)
    variants_table(job, stalled)
    print(f"\nProcessor time: {time.process_time():.0f} s.")


if __name__ == "__main__":
    main()
