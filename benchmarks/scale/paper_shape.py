"""Runs the paper's shape: 12 replicas of Llama 3 8B with FSDP, tensor and pipeline parallelism.

    python -m benchmarks.scale.paper_shape --ranks 1024 --write

Every rank has the shipped driver. A node is lost, a second replica fails in the same step, and a rank of the
first is killed again while it fetches the state. Several ``--ranks`` run one after another, until one fails.
"""

import argparse
import math
import sys
import tempfile
from pathlib import Path

from benchmarks.pages import write_measured
from faultinject import Schedule, dump
from faultinject.vocabulary import Crash
from faultinject.vocabulary.job import NodeLost

from .one_run import SCRIPT, measured

PAPER_RANKS = 98_304
HEADER = (
    "| replicas x ranks | pp x tp | status | commits | time | CPU time | memory | in the kernel | hosts |"
)


def command_for(folder: Path, ranks: int, options: argparse.Namespace) -> list[str]:
    """Write the faults beside ``folder``, and return the command for replicas of ``ranks``."""
    faults = (
        NodeLost(rank=(1, ranks - 1), step=1, point="compute.bucket"),
        Crash(rank=(2, 0), step=1, point="compute.bucket"),
        Crash(rank=(1, ranks // 2 + 1), point="fetch.stage"),
    )
    dump(Schedule(faults=faults), folder.with_suffix(".json"))
    job = (
        f"--mock-gpu h100:8 --replicas {options.replicas} --ranks {ranks} --nodes {options.replicas}".split()
    )
    job += [f"--faults={folder}.json", f"--folder={folder}", f"--compute-mib={options.compute_mib}"]
    job += [f"--slowdown={options.slowdown}"] if options.slowdown else []
    # The run would find the stages by itself, but only by starting twice.
    job += [f"--unfold={rank}" for rank in range(0, ranks, ranks // options.pp)]
    model = [f"--{name}={getattr(options, name)}" for name in ("pp", "tp", "layers", "steps")]
    return [sys.executable, "-m", "fthsdp", "run", *job, "--", str(SCRIPT.with_name("llama.py")), *model]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[1024], help="of each replica")
    for name, default in {"replicas": 12, "pp": 2, "tp": 8, "layers": 32, "steps": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--compute-mib", type=float, default=1 / 64, help="larger shards have a witness")
    parser.add_argument("--slowdown", type=float, help="the factor on all timeouts, as in fthsdp run")
    parser.add_argument("--write", action="store_true", help="put the table into one_run.md")
    options = parser.parse_args()
    if options.replicas < 3 or any(ranks % (options.pp * options.tp) for ranks in options.ranks):
        parser.error(f"give at least 3 replicas, and multiples of {options.pp * options.tp} ranks")
    out = Path(tempfile.mkdtemp(prefix="paper-shape-"))
    print(f"the runs are in {out}", flush=True)
    rows = [HEADER, "|---" * 9 + "|"]
    for ranks in options.ranks:
        run = measured(command_for(out / str(ranks), ranks, options), out / str(ranks))
        hosts = "" if run.status else math.ceil(PAPER_RANKS / (options.replicas * ranks))
        rows.append(
            f"| {options.replicas} x {ranks:,} | {options.pp} x {options.tp} | {run.status} | {run.steps} | "
            f"{run.wall_s:.0f} s | {run.cpu_s:.0f} s | {run.peak_bytes / 2**30:.1f} GiB | "
            f"{run.kernel_bytes / 2**30:.1f} GiB | {hosts} |"
        )
        if run.status:
            print((out / f"{ranks}.txt").read_text())
            break
    print("\n".join(rows))
    if options.write:
        write_measured(Path(__file__).with_name("one_run.md"), "\n".join(rows), "paper")
    return run.status


if __name__ == "__main__":
    sys.exit(main())
