"""Disk, memory and descriptors of a long job, accelerated: steps take no time, and logs rotate early.

    python -m benchmarks.cluster.long_run --steps 60000 --restarts 60 --folder long

60,000 steps are two weeks at 20 s a step. One replica of two lives through all of it, and the other is killed
``--restarts`` times. Prints the peaks of each quarter, and fails if the last exceeds the earlier ones.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
from pathlib import Path

import psutil

from emulator.virtual.workers.ports import free_port
from tests.ftruntime.driver.launched import SCRIPT, Launched

MARGIN = 1.1
STORE_MB = 68  # its log is compacted at 64 MiB, so it has this bound and no trend
STORE_DISK = "disk of the store, MB"


def measure(folder: Path, processes: dict[str, psutil.Process]) -> dict[str, float]:
    found = {STORE_DISK: 0.0, "other disk, MB": 0.0, "files": 0.0}
    with contextlib.suppress(FileNotFoundError):  # a checkpoint was deleted meanwhile
        for file in folder.rglob("*"):
            found[STORE_DISK if file.parent.name == "store" else "other disk, MB"] += (
                file.stat().st_size / 1e6
            )
            found["files"] += 1
    for name, process in processes.items():
        found[f"{name}: memory, MB"] = process.memory_info().rss / 1e6
        found[f"{name}: descriptors"] = process.num_fds()
        found[f"{name}: threads"] = process.num_threads()
    return found


def run(folder: Path, steps: int, restarts: int) -> list[dict[str, float]]:
    """Run the job, and measure it before each restart. Ctrl-C keeps the measurements so far."""
    port, samples = free_port(), []
    job = Launched(folder, f"127.0.0.1:{port}", FTHSDP_LOG_MB="0.05", FTHSDP_LOG=str(folder / "log"))
    script = [*SCRIPT, "--step-seconds", 0, "--checkpoint-every", 100, "--no-audit"]
    options = ["--replicas", 2, "--folder", folder, "--store-port", port, "--rest", 0, "--tries", 0]
    with contextlib.closing(job), contextlib.suppress(KeyboardInterrupt):
        job.fthsdp("launch", *options, *script)
        job.all_train()
        rank = job.rank(0, 0)
        store = next(child for child in job.descendants() if "ftruntime.stores.serve" in child.cmdline())
        for number in range(1, restarts + 1):
            job.until(lambda goal=steps * number // restarts: job.step >= goal)
            samples.append(measure(folder, {"rank": rank, "store": store, "launcher": rank.parent()}))
            print(f"step {job.step:,}, restart {number} of {restarts}", file=sys.stderr)
            with job.restarting(1):
                job.rank(1, 0).send_signal(signal.SIGKILL)
    print(f"{job.step:,} steps, {len(samples)} restarts\n")
    return samples


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--steps", type=int, default=60_000)
    parser.add_argument("--restarts", type=int, default=60, help="at least 24: files of 16 lives are kept")
    parser.add_argument("--folder", type=Path, default=Path("long"))
    options = parser.parse_args()
    if options.folder.exists():
        parser.error(f"{options.folder} exists: name another --folder")
    samples = run(options.folder.absolute(), options.steps, max(24, options.restarts))
    if len(samples) < 4:
        return 130
    quarters = [samples[len(samples) * q // 4 : len(samples) * (q + 1) // 4] for q in range(4)]
    print("| peak in quarter | 1 | 2 | 3 | 4 |\n|---|---|---|---|---|")
    growing = []
    for name in samples[0]:
        peaks = [max(sample[name] for sample in quarter) for quarter in quarters]
        print(f"| {name} |", *(f"{peak:.3g} |" for peak in peaks))
        if peaks[-1] > (STORE_MB if name == STORE_DISK else MARGIN * max(peaks[:-1])):
            growing.append(name)
    print(f"\ngrowing: {', '.join(growing) or 'nothing'}")
    return int(bool(growing))


if __name__ == "__main__":
    sys.exit(main())
